"""The flow that Prefect's worker runs. It is a part of the image."""

import socket

from prefect import flow, task
from prefect.states import Completed, State


@task
def multiply(left: int, right: int) -> int:
    return left * right


@flow
def product() -> State:
    return Completed(message=f"{multiply(multiply(2, 3), 7)} from {socket.gethostname()}")
