"""What run.py tells a pipeline, and what several pipelines share."""

import os
import socket
import subprocess
import time

NAMESPACE = os.environ["PIPELINE_NAMESPACE"]
# An address of this host that pods can reach.
ADDRESS = os.environ["PIPELINE_ADDRESS"]
# Without the manual's setting for Jobs that wait, a tool has its default patience.
IS_PATIENT = os.environ["PIPELINE_PATIENT"] == "True"
BUSYBOX = "localhost/busybox:1"
LOAD = os.environ["PIPELINE_LOAD"]
# Each task requests this many cores. All pipelines fit into a site at once, or only one task does.
CORES = round(0.6 * (os.cpu_count() or 1), 1) if LOAD == "wide" else 0.1
REQUESTS = {"cpu": str(CORES)}


def free_port() -> int:
    with socket.create_server((ADDRESS, 0)) as listener:
        return int(listener.getsockname()[1])


def serve(command: list[str], port: int) -> None:
    """Starts a server, and waits for its port. run.py stops it with the pipeline."""
    server = subprocess.Popen(command)
    while True:
        assert server.poll() is None, f"{command[0]} has ended"
        try:
            return socket.create_connection((ADDRESS, port)).close()
        except ConnectionRefusedError:
            time.sleep(0.5)
