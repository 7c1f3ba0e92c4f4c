"""Dagster runs a Job, or a Pod that reports through Pipes. The argument is `job` or `pipes`."""

import contextlib
import io
import os
import sys

from dagster import OpExecutionContext, job, op
from dagster_k8s import PipesK8sClient, k8s_job_op
from settings import BUSYBOX, NAMESPACE, REQUESTS

PAYLOAD = """
from dagster_pipes import open_dagster_pipes
with open_dagster_pipes() as pipes:
    pipes.report_custom_message(pipes.get_extra("factor") * 7)
"""

in_job = k8s_job_op.configured(
    {
        "namespace": NAMESPACE,
        "load_incluster_config": False,
        "kubeconfig_file": os.environ["KUBECONFIG"],
        "image": BUSYBOX,
        "image_pull_policy": "IfNotPresent",
        "command": ["sh", "-c", "echo product $((6 * 7))"],
        "resources": {"requests": REQUESTS},
    },
    name="in_job",
)


@op
def in_pod(context: OpExecutionContext, pipes: PipesK8sClient) -> int:
    container = {"name": "dagster-pipes-execution", "resources": {"requests": REQUESTS}}
    run = pipes.run(
        context=context,
        namespace=NAMESPACE,
        image="localhost/dagster:1",
        command=["python", "-c", PAYLOAD],
        extras={"factor": 6},
        base_pod_spec={"containers": [container]},
    )
    return int(run.get_custom_messages()[0])


@job
def with_job() -> None:
    in_job()


@job(resource_defs={"pipes": PipesK8sClient(kubeconfig_file=os.environ["KUBECONFIG"])})
def with_pipes() -> None:
    in_pod()


if sys.argv[1] == "job":
    # The op prints the log of its Job.
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        with_job.execute_in_process()
    assert "product 42" in printed.getvalue(), printed.getvalue()
else:
    product = with_pipes.execute_in_process().output_for_node("in_pod")
    assert product == 42, product
