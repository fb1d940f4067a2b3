"""An app named `shop` for the machines of `tests.support.machines.installation`."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from smartgw_hosts import keyfile
from tests.support.apps.upstreams import Script, Upstream, serve
from tests.support.clients.raw_http import Downstream
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import SMARTGW, Program


def serves_shop(machine: InstalledMachine) -> bool:
    with contextlib.suppress(OSError), Downstream((machine.address, machine.ports.http)) as client:
        client.send(b"GET / HTTP/1.1\r\nHost: shop.%b\r\n\r\n" % DOMAIN.encode())
        return client.read_response().status == 200
    return False


@contextlib.contextmanager
def tunnel_host(machine: InstalledMachine, key: Path) -> Iterator[None]:
    """Create the app `shop`, and run a host for it."""
    machine.api.put("/api/v3/apps/shop", {"label": "shop", "plain_http": True})
    with app_host(machine, key, "shop", serve):
        yield


@contextlib.contextmanager
def app_host(
    machine: InstalledMachine, key: Path, app_id: str, script: Script
) -> Iterator[Upstream]:
    """Run a server for an existing app, and a tunneled host that pins the machine's cluster key."""
    public_key = keyfile.generate(key).public_key.text
    cluster = machine.membership.clusters[0]
    enrollment = {"key": public_key, "apps": [app_id]}
    machine.api.put(f"/api/v3/enrollments/{cluster.id}/{app_id}-1", enrollment)
    app = Upstream(script)
    options = ["--app", app_id, "--id", f"{app_id}-1", "--key", str(key)]
    options += ["--tunnel", f"https://{machine.address}:{machine.ports.https}"]
    options += ["--pin", cluster.keys[0]]
    host = Program([*SMARTGW, "host", app.address, *options])
    try:
        yield app
    finally:
        host.kill()
        host.communicate()
        app.close()
