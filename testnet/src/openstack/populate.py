"""What an administrator creates in a new cloud: users, endpoints, flavours, images, networks."""

import json
import urllib.request
from typing import Any

from configure import PASSWORD

# Name, CPUs, MiB of memory, GiB of disk. `wide` exceeds the quota, and `vast` fits no host.
FLAVORS = [("tiny", 1, 512, 1), ("small", 1, 2048, 20), ("medium", 2, 4096, 40),
           ("large", 4, 8192, 80), ("wide", 80, 8192, 80), ("vast", 1, 512, 100_000_000),
           ("diskless", 3, 512, 0)]
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Session:
    """A user of the project that has the same name."""

    def __init__(self, ports: dict[str, int], name: str) -> None:
        self.ports, self.token = ports, ""
        named = {"name": name, "domain": {"id": "default"}}
        identity = {"methods": ["password"], "password": {"user": {**named, "password": PASSWORD}}}
        auth = {"identity": identity, "scope": {"project": named}}
        self.project = self.call("keystone", "POST", "v3/auth/tokens",
                                 {"auth": auth})["token"]["project"]["id"]

    def call(self, service: str, method: str, path: str, body: Any = None) -> Any:
        is_raw = isinstance(body, bytes)
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.ports[service]}/{path}", method=method,
            data=body if is_raw or body is None else json.dumps(body).encode(),
            headers={"X-Auth-Token": self.token,
                     "Content-Type": "application/octet-stream" if is_raw else "application/json"})
        with OPENER.open(request, timeout=120) as answer:
            self.token = answer.headers.get("X-Subject-Token", self.token)
            return json.loads(answer.read() or "null")

    def create(self, service: str, kind: str, **fields: object) -> Any:
        version = {"keystone": "v3", "nova": "v2.1", "neutron": "v2.0"}[service]
        return self.call(service, "POST", f"{version}/{kind}s", {kind: fields})[kind]["id"]


def identities(ports: dict[str, int]) -> None:
    admin = Session(ports, "admin")
    listed = admin.call("keystone", "GET", "v3/roles")["roles"]
    roles = {role["name"]: role["id"] for role in listed}
    admin.create("keystone", "role", name="heat_stack_user")

    def user(name: str, domain: str, scope: str, granted: list[str]) -> None:
        made = admin.create("keystone", "user", name=name, domain_id=domain, password=PASSWORD)
        for role in granted:
            admin.call("keystone", "PUT", f"v3/{scope}/users/{made}/roles/{roles[role]}")

    for name, granted in [("service", ["admin", "service"]), ("krake", ["member"])]:
        project = admin.create("keystone", "project", name=name, domain_id="default")
        user(name, "default", f"projects/{project}", granted)
    domain = admin.create("keystone", "domain", name="heat")
    user("heat", domain, f"domains/{domain}", ["admin"])
    for name, kind, path in [("placement", "placement", ""), ("glance", "image", ""),
                             ("nova", "compute", "/v2.1"), ("neutron", "network", ""),
                             ("cinder", "volumev3", "/v3"),
                             ("heat", "orchestration", "/v1/%(tenant_id)s")]:
        service = admin.create("keystone", "service", name=name, type=kind)
        for interface in ("public", "internal"):
            admin.create("keystone", "endpoint", service_id=service, interface=interface,
                         region_id="RegionOne", url=f"http://127.0.0.1:{ports[name]}{path}")


def offers(ports: dict[str, int]) -> None:
    admin, tenant = Session(ports, "admin"), Session(ports, "krake")
    for name, cpus, memory, disk in FLAVORS:
        admin.create("nova", "flavor", name=name, vcpus=cpus, ram=memory, disk=disk)
    admin.call("nova", "PUT", f"v2.1/os-quota-sets/{tenant.project}",
               {"quota_set": {"instances": 40, "cores": 64, "ram": 131072}})
    admin.call("neutron", "PUT", f"v2.0/quotas/{tenant.project}",
               {"quota": {"security_group": 100, "security_group_rule": 1000}})
    image = admin.call("glance", "POST", "v2/images", {
        "name": "debian-12", "disk_format": "raw", "container_format": "bare",
        "visibility": "public"})
    admin.call("glance", "PUT", f"v2/images/{image['id']}/file", bytes(1 << 20))
    # Both ranges are reserved for documentation, so no real host has these addresses.
    public = admin.create("neutron", "network", name="public", **{
        "router:external": True, "provider:network_type": "flat",
        "provider:physical_network": "public"})
    admin.create("neutron", "subnet", network_id=public, ip_version=4, cidr="198.51.100.0/24")
    private = tenant.create("neutron", "network", name="private")
    subnet = tenant.create("neutron", "subnet", network_id=private, ip_version=4,
                           cidr="192.0.2.0/24")
    router = tenant.create("neutron", "router", external_gateway_info={"network_id": public})
    tenant.call("neutron", "PUT", f"v2.0/routers/{router}/add_router_interface",
                {"subnet_id": subnet})
