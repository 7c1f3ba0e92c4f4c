"""Runs nova-compute with a fake hypervisor that still has its machines after a restart."""

from nova.cmd import compute  # It must come first, because it patches the standard library.
from nova import context, objects
from nova.virt import fake


class Lasting(fake.FakeDriverWithoutFakeNodes):
    def init_host(self, host: str) -> None:
        super().init_host(host)
        for one in objects.InstanceList.get_by_host(context.get_admin_context(), host):
            self.instances[one.uuid] = fake.FakeInstance(one.name, one.power_state, one.uuid)


# Nova loads drivers only from its own package.
fake.Lasting = Lasting
compute.main()
