"""Two tasks of Luigi. The second one uses the number that the Job of the first one has printed."""

import logging
import os
import re
import time
from pathlib import Path
from typing import Any

import luigi
import pykube
from luigi.contrib.kubernetes import KubernetesJobTask
from settings import BUSYBOX, IS_PATIENT, NAMESPACE, REQUESTS

LOG = Path("luigi.log")


class QueuedJobTask(KubernetesJobTask):
    kubeconfig_path = os.environ["KUBECONFIG"]
    kubernetes_namespace = NAMESPACE

    @property
    def pod_creation_wait_interal(self) -> int:
        """Luigi sleeps this long if its Job has no pod, and then looks only once more."""
        if not IS_PATIENT:
            return int(super().pod_creation_wait_interal)
        api = pykube.HTTPClient(pykube.KubeConfig.from_file(self.kubeconfig_path))
        pods = pykube.Pod.objects(api, namespace=self.kubernetes_namespace)
        while not list(pods.filter(selector={"job-name": self.uu_name})):
            time.sleep(self.poll_interval)
        return 0


class Multiply(QueuedJobTask):
    factors = luigi.ListParameter()
    name = "multiply"
    print_pod_logs_on_exit = True

    def requires(self) -> list["Multiply"]:
        return [Multiply(self.factors[:-1])] if len(self.factors) > 2 else []

    @property
    def spec_schema(self) -> dict[str, Any]:
        left = products()[-1] if self.requires() else self.factors[0]
        command = ["sh", "-c", f"echo product $(({left} * {self.factors[-1]}))"]
        container = {"name": "multiply", "image": BUSYBOX, "command": command}
        return {"containers": [container | {"resources": {"requests": REQUESTS}}]}

    def complete(self) -> bool:
        return len(products()) >= len(self.factors) - 1


def products() -> list[str]:
    return re.findall(r"product (\d+)", LOG.read_text())


if __name__ == "__main__":
    logging.getLogger("luigi-interface").addHandler(logging.FileHandler(LOG))
    assert luigi.build([Multiply([2, 3, 7])], local_scheduler=True, log_level="INFO")
    assert products() == ["6", "42"], products()
