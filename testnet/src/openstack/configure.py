"""The configuration files of all services."""

import configparser
import shutil
import sys
from pathlib import Path
from typing import Any

PASSWORD = "secret"
SHIPPED = Path(sys.prefix) / "etc"


def write(path: str, sections: dict[str, Any]) -> None:
    parser = configparser.RawConfigParser()
    parser.read_dict(sections)
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with open(path, "w") as file:
        parser.write(file)


def configure(ports: dict[str, int]) -> None:
    """Writes the files into the current directory."""
    here = Path.cwd()
    keystone = f"http://127.0.0.1:{ports['keystone']}/v3"
    bus = {"transport_url": f"rabbit://krake:{PASSWORD}@127.0.0.1:{ports['rabbitmq']}/"}
    user = {"auth_url": keystone, "auth_type": "password", "username": "service",
            "password": PASSWORD, "user_domain_id": "default"}
    login = {**user, "project_name": "service", "project_domain_id": "default",
             "region_name": "RegionOne"}
    common = {
        "keystone_authtoken": {**login, "www_authenticate_uri": keystone,
                               "service_token_roles_required": True},
        "oslo_concurrency": {"lock_path": here / "locks"},
    }

    def database(name: str) -> dict[str, Any]:
        address = f"127.0.0.1:{ports['mariadb']}"
        return {"connection": f"mysql+pymysql://root@{address}/{name}?charset=utf8mb4"}

    write("keystone/keystone.conf", {
        "database": database("keystone"),
        "fernet_tokens": {"key_repository": here / "keystone/keys"},
        "fernet_receipts": {"key_repository": here / "keystone/keys"},
        "credential": {"key_repository": here / "keystone/keys"},
        "cache": {"enabled": True, "backend": "oslo_cache.dict"},
        "identity": {"password_hash_rounds": 4},
        # Heat creates a trust for each stack, which application credentials may not do by default.
        "security_compliance": {"allow_insecure_application_credential_trust_escalation": True},
    })
    write("placement/placement.conf", {**common, "placement_database": database("placement")})
    write("glance/glance-api.conf", {
        **common,
        "DEFAULT": {"enabled_backends": "images:file"},
        "database": database("glance"),
        "glance_store": {"default_backend": "images"},
        "paste_deploy": {"flavor": "keystone"},
        **{store: {"filesystem_store_datadir": here / "glance" / store}
           for store in ("images", "os_glance_tasks_store", "os_glance_staging_store")},
    })
    compute = {
        **common,
        # The plain FakeDriver has a new node id at each start, which nova-compute refuses.
        "DEFAULT": {**bus, "host": "fake", "my_ip": "127.0.0.1", "state_path": here / "nova",
                    "compute_driver": "fake.Lasting", "allow_resize_to_same_host": True,
                    # Soft delete is the harder case: a deleted server keeps its port for an hour.
                    "reclaim_instance_interval": 3600,
                    "report_interval": 5, "periodic_fuzzy_delay": 0},
        # The flavours fill one page exactly: clients have to follow its link, and Heat does not.
        "api": {"max_limit": 7},
        "conductor": {"workers": 1},
        "scheduler": {"workers": 1, "discover_hosts_in_cells_interval": 3},
        "vnc": {"enabled": False},
        "neutron": login,
        "placement": login,
        # Without a service token, Neutron does not let Nova delete ports.
        "service_user": {**login, "send_service_user_token": True},
    }
    write("nova/compute.conf", compute)
    write("nova/nova.conf",
          {**compute, "database": database("nova"), "api_database": database("nova_api")})
    write("neutron/neutron.conf", {
        **common,
        "DEFAULT": {**bus, "core_plugin": "ml2", "service_plugins": "router,segments",
                    "dhcp_agent_notification": False, "api_workers": 1, "rpc_workers": 0,
                    "api_paste_config": here / "neutron/api-paste.ini",
                    "state_path": here / "neutron"},
        "database": database("neutron"),
        "ml2": {"type_drivers": "local,flat,vxlan", "tenant_network_types": "vxlan",
                "mechanism_drivers": "bind_ports", "extension_drivers": "port_security"},
        "ml2_type_vxlan": {"vni_ranges": "1:1000"},
        "nova": login,
    })
    write(".heat/heat.conf", {
        **common,
        "DEFAULT": {**bus, "num_engine_workers": 1, "auth_encryption_key": "k" * 32,
                    # By default, Heat tries for minutes to create a server that has no host.
                    "action_retry_limit": 1,
                    "stack_user_domain_name": "heat", "stack_domain_admin": "heat",
                    "stack_domain_admin_password": PASSWORD,
                    "region_name_for_services": "RegionOne"},
        "database": database("heat"),
        "clients_keystone": {"auth_uri": keystone.removesuffix("/v3")},
        "trustee": user,
    })
    for shipped, directory in [("glance/glance-api-paste.ini", "glance"),
                               ("nova/api-paste.ini", "nova"),
                               ("neutron/api-paste.ini", "neutron"),
                               ("heat/api-paste.ini", ".heat")]:
        shutil.copy(SHIPPED / shipped, directory)
    Path("plugins").write_text("[].\n")
    Path("rabbitmq.conf").write_text(
        f"listeners.tcp.1 = 127.0.0.1:{ports['rabbitmq']}\n"
        f"default_user = krake\ndefault_pass = {PASSWORD}\n")
