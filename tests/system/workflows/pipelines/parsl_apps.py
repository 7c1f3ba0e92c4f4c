"""Two apps of Parsl, in Pods that connect back to this process."""

import parsl
from parsl.executors import HighThroughputExecutor
from parsl.providers import KubernetesProvider
from settings import ADDRESS, CORES, LOAD, NAMESPACE


@parsl.python_app
def multiply(left: tuple[int, str], right: int) -> tuple[int, str]:
    import socket

    return left[0] * right, socket.gethostname()


if __name__ == "__main__":
    blocks = 2 if LOAD == "wide" else 1
    provider = KubernetesProvider(
        namespace=NAMESPACE,
        image="localhost/parsl:1",
        pod_name="block",
        init_cpu=CORES,
        max_cpu=max(CORES, 2),
        init_blocks=blocks,
        min_blocks=blocks,
        max_blocks=blocks,
    )
    # Encryption needs a directory of keys that this process shares with its Pods.
    executor = HighThroughputExecutor(
        address=ADDRESS, provider=provider, max_workers_per_node=1, encrypted=False
    )
    with parsl.load(parsl.Config(executors=[executor])):
        product, host = multiply(multiply((2, ""), 3), 7).result()
        hosts = {host}
        while len(hosts) < blocks:
            hosts |= {one.result()[1] for one in [multiply((1, ""), 1) for _ in range(20)]}
    assert product == 42 and host.startswith("block"), (product, host)
