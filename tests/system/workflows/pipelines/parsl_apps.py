"""Two apps of Parsl, in a Pod that connects back to this process."""

import parsl
from parsl.executors import HighThroughputExecutor
from parsl.providers import KubernetesProvider
from settings import ADDRESS, CORES, NAMESPACE


@parsl.python_app
def multiply(left: tuple[int, str], right: int) -> tuple[int, str]:
    import socket

    return left[0] * right, socket.gethostname()


if __name__ == "__main__":
    provider = KubernetesProvider(
        namespace=NAMESPACE,
        image="localhost/parsl:1",
        pod_name="block",
        init_cpu=CORES,
        init_blocks=1,
        max_blocks=1,
    )
    # Encryption needs a directory of keys that this process shares with its Pods.
    executor = HighThroughputExecutor(
        address=ADDRESS, provider=provider, max_workers_per_node=1, encrypted=False
    )
    with parsl.load(parsl.Config(executors=[executor])):
        product, host = multiply(multiply((2, ""), 3), 7).result()
    assert product == 42 and host.startswith("block"), (product, host)
