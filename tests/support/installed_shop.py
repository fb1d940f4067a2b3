"""An app named `shop` for the machines of `tests.support.installation`."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from smartgw_hosts import keyfile
from tests.support.installation import DOMAIN, InstalledMachine
from tests.support.programs import SMARTGW, Program
from tests.support.raw_http import Downstream
from tests.support.upstreams import Upstream, serve


def serves_shop(machine: InstalledMachine) -> bool:
    with contextlib.suppress(OSError), Downstream((machine.address, machine.ports.http)) as client:
        client.send(b"GET / HTTP/1.1\r\nHost: shop.%b\r\n\r\n" % DOMAIN.encode())
        return client.read_response().status == 200
    return False


@contextlib.contextmanager
def tunnel_host(machine: InstalledMachine, key: Path) -> Iterator[None]:
    """Run a host for the app `shop`, which pins the machine's cluster key."""
    public_key = keyfile.generate(key).public_key.text
    machine.api.put("/api/v3/apps/shop", {"label": "shop", "plain_http": True})
    cluster = machine.membership.clusters[0]
    enrollment = {"key": public_key, "apps": ["shop"]}
    machine.api.put(f"/api/v3/enrollments/{cluster.id}/shop-1", enrollment)
    app = Upstream(serve)
    options = ["--app", "shop", "--id", "shop-1", "--key", str(key)]
    options += ["--tunnel", f"https://{machine.address}:{machine.ports.https}"]
    options += ["--pin", cluster.keys[0]]
    host = Program([*SMARTGW, "host", app.address, *options])
    try:
        yield
    finally:
        host.kill()
        host.communicate()
        app.close()
