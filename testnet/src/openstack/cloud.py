"""Runs OpenStack in the current directory, with the ports of `ports.json`.

`cloud.py migrate` creates the empty databases in `mariadb`, and ends.
`cloud.py run` needs them. It creates the file `ready` when machines can be started.
All services end with this process, which must lead its process group.
"""

import ctypes
import getpass
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.error
from base64 import urlsafe_b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pymysql

import populate
from configure import PASSWORD, configure

HERE = Path.cwd()
PORTS = json.loads(Path("ports.json").read_text())
MARIADB = Path(shutil.which("mariadbd") or sys.exit("mariadbd is missing")).parent.parent
DATABASE = ["--no-defaults", f"--basedir={MARIADB}", f"--datadir={HERE}/mariadb",
            "--innodb-flush-method=nosync", "--innodb-log-file-size=8M"]
KEYSTONE = "keystone-manage --config-file keystone/keystone.conf"
NOVA = "nova-manage --config-file nova/nova.conf"
PR_SET_PDEATHSIG = 1
services: dict[str, subprocess.Popen[bytes]] = {}


def end_services_with_this_process() -> None:
    """Leaves a child that kills the process group when this process ends, even by SIGKILL."""
    group, (reader, writer) = os.getpid(), os.pipe()
    if os.fork() == 0:
        os.close(writer)
        os.read(reader, 1)
        os.killpg(group, signal.SIGKILL)


def run(*commands: str | list[str]) -> None:
    for command in commands:
        subprocess.run(command.split() if isinstance(command, str) else command, check=True)


def end_with_parent() -> None:
    """Covers processes that leave their parent's group: a migration, and Nova's and Heat's."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))


def start(name: str, command: list[str], **environment: str) -> None:
    with open(f"{name}.log", "a") as log:
        services[name] = subprocess.Popen(command, env={**os.environ, **environment},
                                          stdout=log, stderr=log, preexec_fn=end_with_parent)


def start_api(name: str, module: str) -> None:
    # The services parse the command line themselves, so gunicorn's options are in a file.
    Path(f"{name}-gunicorn.py").write_text(
        f"wsgi_app = '{module}:application'\nbind = '127.0.0.1:{PORTS[name]}'\n"
        "worker_class = 'gthread'\nthreads = 8\ntimeout = 600\nkeepalive = 75\n"
        "control_socket_disable = True\n")
    start(name, ["gunicorn"], GUNICORN_CMD_ARGS=f"-c {name}-gunicorn.py",
          **{f"OS_{name.upper()}_CONFIG_DIR": str(HERE / name)},
          OS_KEYSTONE_CONFIG_FILES="keystone.conf", OS_NEUTRON_CONFIG_FILES="neutron.conf")


def wait(what: str, holds: Callable[[], object]) -> None:
    print(time.strftime("%T"), "waiting for", what, flush=True)
    while True:
        for name, service in services.items():
            if service.poll() is not None:
                sys.exit(f"{name} has ended: see {HERE}/{name}.log")
        try:
            if holds():
                return
        except OSError:
            pass
        time.sleep(0.5)


def wait_for_port(name: str) -> None:
    def accepts() -> bool:
        with socket.create_connection(("127.0.0.1", PORTS[name])):
            return True
    wait(name, accepts)


def wait_for_api(name: str) -> None:
    def answers() -> object:
        try:
            return populate.OPENER.open(f"http://127.0.0.1:{PORTS[name]}/", timeout=10)
        except urllib.error.HTTPError as error:
            return error.code < 500
    wait(name, answers)


def start_database() -> pymysql.Connection:
    start("mariadb", ["mariadbd", *DATABASE, f"--user={getpass.getuser()}", "--socket=socket",
                      "--bind-address=127.0.0.1", f"--port={PORTS['mariadb']}",
                      f"--secure-file-priv={HERE}/mariadb", "--innodb-doublewrite=0",
                      "--innodb-flush-log-at-trx-commit=2", "--max-connections=300"])
    wait_for_port("mariadb")
    return pymysql.connect(host="127.0.0.1", port=PORTS["mariadb"], user="root", autocommit=True)


def start_bus() -> None:
    start("epmd", ["epmd", "-address", "127.0.0.1", "-port", str(PORTS["epmd"])])
    wait_for_port("epmd")
    start("rabbitmq", ["rabbitmq-server"], RABBITMQ_NODENAME="krake@localhost",
          RABBITMQ_MNESIA_BASE=f"{HERE}/rabbitmq", RABBITMQ_LOG_BASE=f"{HERE}/rabbitmq",
          RABBITMQ_CONFIG_FILE=f"{HERE}/rabbitmq.conf",
          RABBITMQ_ENABLED_PLUGINS_FILE=f"{HERE}/plugins",
          RABBITMQ_DIST_PORT=str(PORTS["erlang"]), ERL_EPMD_PORT=str(PORTS["epmd"]),
          RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="-kernel inet_dist_use_interface {127,0,0,1} "
                                              "+S 1:1 +sbwt none -start_epmd false")


def migrate() -> None:
    end_with_parent()
    run(["mariadb-install-db", *DATABASE, "--auth-root-authentication-method=normal",
         "--skip-test-db"])
    database = start_database().cursor()
    for name in "keystone placement glance nova_api nova_cell0 nova neutron heat".split():
        database.execute(f"create database {name} character set utf8mb3")
    # Nova fills these in from its configuration, so the databases fit any ports.
    cell = "--database_connection {scheme}://{username}@{hostname}:{port}/%s?{query}"
    bus = "--transport-url {scheme}://{username}:{password}@{hostname}:{port}/"
    with ThreadPoolExecutor((os.cpu_count() or 1) + 1) as pool:
        list(pool.map(lambda commands: run(*commands), [
            [f"{NOVA} api_db sync", f"{NOVA} cell_v2 map_cell0 {cell % 'nova_cell0'}",
             f"{NOVA} db sync",
             f"{NOVA} cell_v2 create_cell {cell % 'nova'} {bus}"],
            ["neutron-db-manage --config-file neutron/neutron.conf upgrade heads"],
            [f"{KEYSTONE} db_sync"],
            ["glance-manage --config-file glance/glance-api.conf db_sync"],
            ["placement-manage --config-file placement/placement.conf db sync"],
            ["heat-manage --config-file .heat/heat.conf db_sync"],
        ]))
    services["mariadb"].terminate()
    services["mariadb"].wait()


def serve() -> None:
    is_new = not Path("populated").exists()
    start_bus()
    database = start_database().cursor()
    database.execute("update nova.services set report_count = 0")
    if is_new:
        Path("keystone/keys").mkdir(mode=0o700, exist_ok=True)
        for key in "01":
            Path("keystone/keys", key).write_bytes(urlsafe_b64encode(os.urandom(32)))
        url = f"http://127.0.0.1:{PORTS['keystone']}/v3"
        run(f"{KEYSTONE} bootstrap --bootstrap-password {PASSWORD} --bootstrap-region-id RegionOne "
            f"--bootstrap-public-url {url} --bootstrap-internal-url {url}")
    apis = {"keystone": "keystone.wsgi.api", "placement": "placement.wsgi.api",
            "glance": "glance.wsgi.api", "neutron": "neutron.wsgi.api",
            "nova": "nova.wsgi.osapi_compute", "heat": "heat.wsgi.api"}
    for name, module in apis.items():
        start_api(name, module)
    # A directory of an earlier release has no port for it.
    if "cinder" in PORTS:
        start("cinder", ["python", "volumes.py", str(PORTS["cinder"])])
    wait_for_api("keystone")
    if is_new:
        populate.identities(PORTS)
    wait_for_port("rabbitmq")
    wait_for_api("placement")
    start("heat-engine", ["heat-engine", "--config-file", ".heat/heat.conf"])
    for name in ["nova-conductor", "nova-scheduler"]:
        start(name, [name, "--config-file", "nova/nova.conf"])
    start("nova-compute", ["python", "hypervisor.py", "--config-file", "nova/compute.conf"])
    for name in apis:
        wait_for_api(name)
    if is_new:
        populate.offers(PORTS)
        Path("populated").touch()
    # A machine that is sent to a host before its first heartbeat never leaves BUILD.
    wait("the hypervisor", lambda: database.execute(
        "select 1 from nova.services s join nova_api.host_mappings m on m.host = s.host "
        "where s.binary = 'nova-compute' and s.report_count > 0"))
    tenant = populate.Session(PORTS, "krake")
    wait("heat-engine", lambda: tenant.call("heat", "GET", f"v1/{tenant.project}/stacks"))
    Path("ready").touch()
    wait("the end", lambda: False)


os.environ.update(HOME=str(HERE), PYTHONWARNINGS="ignore", no_proxy="127.0.0.1")
end_services_with_this_process()
configure(PORTS)
{"migrate": migrate, "run": serve}[sys.argv[1]]()
