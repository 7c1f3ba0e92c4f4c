"""Prefect's block KubernetesJob runs two Jobs, and returns their logs."""

from prefect_kubernetes.jobs import KubernetesJob
from settings import BUSYBOX, NAMESPACE, REQUESTS


def multiply(name: str, left: int, right: int) -> int:
    container = {
        "name": name,
        "image": BUSYBOX,
        "command": ["sh", "-c", f"echo $(({left} * {right}))"],
        "resources": {"requests": REQUESTS},
    }
    job = {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name},
        "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [container]}}},
    }
    run = KubernetesJob(v1_job=job, namespace=NAMESPACE).trigger()
    run.wait_for_completion()
    (log,) = run.fetch_result().values()
    return int(log)


if __name__ == "__main__":
    product = multiply("second", multiply("first", 2, 3), 7)
    assert product == 42, product
