"""Two tasks of Airflow that pass a number through XCom. The argument is `pod` or `job`."""

import json
import os
import subprocess
import sys
from typing import Any

from settings import BUSYBOX, IS_PATIENT, LOAD, NAMESPACE, REQUESTS

# Airflow reads its configuration during the import, and then imports this file again.
sidecar = {"xcom_sidecar_container_image": "localhost/parsl:1"}
connection = {"conn_type": "kubernetes", "extra": sidecar}
os.environ["AIRFLOW_CONN_KUBERNETES_DEFAULT"] = json.dumps(connection)
os.environ["AIRFLOW__CORE__DAGS_FOLDER"] = __file__
os.environ["AIRFLOW__CORE__LOAD_EXAMPLES"] = "False"

from airflow.providers.cncf.kubernetes.operators.job import KubernetesJobOperator  # noqa: E402
from airflow.providers.cncf.kubernetes.operators.pod import KubernetesPodOperator  # noqa: E402
from airflow.sdk import DAG  # noqa: E402
from kubernetes.client import V1ResourceRequirements  # noqa: E402


def multiply(name: str, factors: str) -> Any:
    pause = 20 if LOAD == "wide" else 0
    common = {
        "task_id": name,
        "name": name,
        "namespace": NAMESPACE,
        "in_cluster": False,
        "image": BUSYBOX,
        "cmds": ["sh", "-c", f"sleep {pause}; echo $(({factors})) | tee /airflow/xcom/return.json"],
        "container_resources": V1ResourceRequirements(requests=REQUESTS),
        "do_xcom_push": True,
    }
    if sys.argv[1] == "pod":
        return KubernetesPodOperator(**common, schedule_timeout_seconds=86400)
    patience = {"discover_pods_retry_number": 17280, "discover_pods_retry_delay": 5}
    return KubernetesJobOperator(
        **common,
        **(patience if IS_PATIENT else {}),
        wait_until_job_complete=True,
        job_poll_interval=2,
        parallelism=1,
    )


with DAG("product") as dag:
    multiply("first", "2 * 3") >> multiply("second", "{{ ti.xcom_pull('first') }} * 7")

if __name__ == "__main__":
    from airflow.models.xcom import XComModel
    from airflow.utils.session import create_session

    subprocess.run(["airflow", "db", "migrate"], check=True)
    run = dag.test()
    assert run.state == "success", run.state
    with create_session() as session:
        result = session.query(XComModel).filter_by(task_id="second", key="return_value").one()
        assert int(result.value) == 42, result.value
