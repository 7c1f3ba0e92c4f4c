"""Runs the pipelines at a Kubernetes API, and checks how each one ends.

It needs kubectl, and clusters with the images of images.sh. Pods connect to the servers of some
tools, so run it in the network of a site:

    krake-testnet exec SITE -- python3 run.py TOOLS --kubeconfig FILE idle luigi
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# Time limit in seconds for the pipelines to submit their first task, and for them to end.
LIMIT = 420
# The same for the 200 tasks of Snakemake.
SWEEP_LIMIT = 1800
# Lines of a log that a mismatch shows.
LINES_SHOWN = 60


@dataclass(frozen=True)
class Case:
    name: str
    # The file in pipelines/, and its arguments.
    command: str
    # The error of a tool that keeps its default patience, and gives up while its Job has no pod.
    gives_up: str | None = None


CASES = [
    Case("airflow-job", "airflow_dag.py job"),
    Case("airflow-job-defaults", "airflow_dag.py job", gives_up="No pods running with labels"),
    Case("airflow-pod", "airflow_dag.py pod"),
    Case("dagster-job", "dagster_job.py job"),
    Case("dagster-pipes", "dagster_job.py pipes"),
    Case("luigi", "luigi_tasks.py"),
    Case("luigi-defaults", "luigi_tasks.py", gives_up="No pod scheduled by"),
    Case("parsl", "parsl_apps.py"),
    Case("prefect-block", "prefect_block.py"),
    Case("prefect-worker", "prefect_worker.py"),
    Case("snakemake", "snakemake_rules.py"),
]


# The cases of other loads. Those in one list share a namespace, and the lists run in turn.
GROUPS = {"wide": [["parsl"], ["airflow-pod", "airflow-pod"]], "killed": [["snakemake"]]}


def kubectl(line: str, manifest: object = None) -> str:
    command = ["kubectl", "--request-timeout=60s", *line.split()]
    return subprocess.check_output(command, input=json.dumps(manifest), text=True)


def listed(what: str) -> list[Any]:
    return list(json.loads(kubectl(f"get {what} --output=json"))["items"])


def wait_until(is_done: Callable[[], bool], limit: int = LIMIT) -> bool:
    end = time.monotonic() + limit
    while not is_done():
        if time.monotonic() > end:
            return False
        time.sleep(3)
    return True


@contextlib.contextmanager
def namespace(prefix: str) -> Iterator[str]:
    name = f"{prefix}-{uuid.uuid4().hex[:4]}"
    kubectl(f"create namespace {name}")
    try:
        if prefix == "killed":
            # The tool repeats its short tasks sooner than they would wait for their site.
            spec = {"source": {"namespace": {}}, "failover": {"detectAfter": "15s"}}
            policy = {"apiVersion": "krake.dev/v1", "kind": "Application", "spec": spec}
            kubectl(f"apply --namespace={name} -f -", policy | {"metadata": {"name": "objects"}})
        yield name
    finally:
        kubectl(f"delete jobs,pods --all --namespace={name} --wait=false")


@contextlib.contextmanager
def without_capacity(sites: int) -> Iterator[None]:
    """Leaves less at each site than a task requests. A testnet's sites have this host's cores."""
    requests = {"cpu": f"{(os.cpu_count() or 1) * 1000 - 50}m"}
    container = {"name": "sleep", "image": "localhost/busybox:1"}
    pod = {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "containers": [container | {"resources": {"requests": requests}}],
    }
    job = {"apiVersion": "batch/v1", "kind": "Job", "spec": {"template": {"spec": pod}}}
    with namespace("filler") as name:
        for site in range(sites):
            kubectl(f"create -n {name} -f -", job | {"metadata": {"name": f"filler-{site}"}})
        running = f"pods --namespace={name} --field-selector=status.phase=Running"
        assert wait_until(lambda: len(listed(running)) == sites), "the sites do not fill"
        yield


@dataclass
class Pipeline:
    case: Case
    namespace: str
    process: subprocess.Popen[bytes]
    log: Path

    def has_ended(self) -> bool:
        return self.process.poll() is not None

    def mismatch(self) -> str | None:
        status, error = self.process.poll(), self.case.gives_up
        if status is None:
            return "has not ended in time"
        if error is None:
            return f"has failed with status {status}" if status else None
        if status and error in self.log.read_text(errors="replace"):
            return None
        return f"has not given up with '{error}'"


@contextlib.contextmanager
def started(case: Case, name: str, options: argparse.Namespace) -> Iterator[Pipeline]:
    """Starts a pipeline in a namespace, with a home directory and a process group of its own."""
    script, *arguments = case.command.split()
    programs = options.tools.resolve() / script.split("_")[0] / "bin"
    home = options.logs.resolve() / f"{name}-{uuid.uuid4().hex[:4]}"
    home.mkdir(parents=True)
    environment = {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "HOME": str(home),
        "TMPDIR": str(home),
        "KUBECONFIG": os.environ["KUBECONFIG"],
        "DO_NOT_TRACK": "1",
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTHONUNBUFFERED": "1",
        "PIPELINE_NAMESPACE": name,
        "PIPELINE_LOAD": options.load,
        "PIPELINE_ADDRESS": options.address,
        "PIPELINE_PATIENT": str(case.gives_up is None),
    }
    with open(home / "log", "w") as log:
        process = subprocess.Popen(
            [programs / "python", Path(__file__).resolve().with_name("pipelines") / script]
            + arguments,
            cwd=home,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield Pipeline(case, name, process, home / "log")
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def hold(pipelines: list[Pipeline], seconds: int) -> None:
    """Waits until each pipeline has waited this long for its first task, or has ended."""

    def have_submitted() -> bool:
        used = {one["metadata"]["namespace"] for one in listed("jobs,pods --all-namespaces")}
        return all(one.namespace in used or one.has_ended() for one in pipelines)

    assert wait_until(have_submitted), "a pipeline submits nothing"
    time.sleep(seconds)
    for one in pipelines:
        phases = {pod["status"]["phase"] for pod in listed(f"pods --namespace={one.namespace}")}
        has_run = phases - {"Pending"} or one.process.poll() == 0
        assert not has_run, f"{one.case.name} has run although the sites are full"


def spread(pipelines: list[Pipeline]) -> None:
    """Waits until pods of the pipelines' namespace have run at two sites."""
    machines: set[str | None] = set()

    def has_spread() -> bool:
        pods = listed(f"pods --namespace={pipelines[0].namespace}")
        machines.update(pod["spec"].get("nodeName") for pod in pods)
        return len(machines - {None}) > 1 or all(one.has_ended() for one in pipelines)

    wait_until(has_spread)
    assert len(machines - {None}) > 1, f"{pipelines[0].case.name} has used only {machines}"


def run(cases: list[Case], options: argparse.Namespace) -> bool:
    with contextlib.ExitStack() as stack:
        shared = stack.enter_context(namespace(options.load)) if options.load in GROUPS else None

        def start(case: Case) -> Pipeline:
            name = shared or stack.enter_context(namespace(case.name))
            return stack.enter_context(started(case, name, options))

        if options.load == "full":
            with without_capacity(options.sites):
                pipelines = [start(case) for case in cases]
                hold(pipelines, options.hold)
        else:
            pipelines = [start(case) for case in cases]
        if options.load == "wide":
            spread(pipelines)
        limit = SWEEP_LIMIT if options.load == "killed" else LIMIT
        wait_until(lambda: all(one.has_ended() for one in pipelines), limit)
        mismatches = [one.mismatch() for one in pipelines]
        for one, mismatch in zip(pipelines, mismatches):
            print(f"--- {options.load}: {one.case.name} {mismatch or 'ends as expected'}")
            if mismatch:
                print(*one.log.read_text(errors="replace").splitlines()[-LINES_SHOWN:], sep="\n")
        return not any(mismatches)


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("tools", type=Path, help="the directory that install.sh has filled")
    loads = "full: fill the sites first; wide: a site holds one task; killed: 200 tasks"
    parser.add_argument("load", choices=["idle", "full", *GROUPS], help=loads)
    parser.add_argument("word", nargs="?", default="", help="a part of the names of the cases")
    parser.add_argument("--kubeconfig", type=Path, required=True, help="of a node or a cluster")
    parser.add_argument("--address", default="10.77.0.1", help="of this host, as pods see it")
    parser.add_argument("--sites", type=int, default=2, help="to fill; 1 for a site's cluster")
    # Airflow's Pod operator has the longest default patience below a day: 120 s.
    parser.add_argument("--hold", type=int, default=125, help="seconds for which sites stay full")
    parser.add_argument("--logs", type=Path, help="a directory that keeps the pipelines' files")
    options = parser.parse_intermixed_args()
    os.environ["KUBECONFIG"] = str(options.kubeconfig.resolve())
    cases = [case for case in CASES if options.word in case.name]
    if not cases:
        parser.error(f"no case has '{options.word}': {', '.join(case.name for case in CASES)}")
    cases = [case for case in cases if options.load == "full" or not case.gives_up]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        options.logs = options.logs or Path(scratch)
        named = {case.name: case for case in cases}
        groups = GROUPS.get(options.load, [list(named)])
        chosen = [[named[name] for name in group if name in named] for group in groups]
        sys.exit(not all([run(group, options) for group in chosen if group]))


if __name__ == "__main__":
    main()
