"""Prefect's server, and a Kubernetes worker with the default job template, run a deployment."""

import os
import subprocess
import time

from settings import ADDRESS, CORES, NAMESPACE, free_port, serve


def main() -> None:
    port = free_port()
    os.environ["PREFECT_API_URL"] = f"http://{ADDRESS}:{port}/api"
    os.environ["PREFECT_SERVER_ANALYTICS_ENABLED"] = "false"
    os.environ["PREFECT_WORKER_QUERY_SECONDS"] = "2"
    os.environ["PREFECT_INTEGRATIONS_KUBERNETES_OBSERVER_NAMESPACES"] = NAMESPACE
    serve(["prefect", "server", "start", "--no-ui", f"--host={ADDRESS}", f"--port={port}"], port)

    # Prefect reads its settings during the import.
    from prefect import get_client
    from prefect.client.schemas.actions import WorkPoolCreate
    from prefect_kubernetes.worker import KubernetesWorker

    with get_client(sync_client=True) as client:
        template = KubernetesWorker.get_default_base_job_template()
        pool = WorkPoolCreate(name="krake", type="kubernetes", base_job_template=template)
        client.create_work_pool(pool)
        deployment = client.create_deployment(
            client.create_flow_from_name("product"),
            name="product",
            work_pool_name="krake",
            path="/flows",
            entrypoint="prefect_flow.py:product",
            job_variables={
                "namespace": NAMESPACE,
                "image": "localhost/prefect:1",
                "cpu_request": str(CORES),
                "finished_job_ttl": 3600,
            },
        )
        run = client.create_flow_run_from_deployment(deployment, name="product")
        worker = subprocess.Popen(["prefect", "worker", "start", "--pool=krake"])
        while not (state := client.read_flow_run(run.id).state).is_final():
            assert worker.poll() is None, "the worker has ended"
            time.sleep(2)
    assert state.is_completed() and state.message.startswith("42 from product-"), state


if __name__ == "__main__":
    main()
