"""A remote gateway whose NATS user cannot access the bucket."""

import contextlib
import json
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import pytest

from smartgw.features.apps.records import App
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.gateways.many_apps import fill, wait_until_suspended
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.processes.servers import Nats
from tests.support.state.nats_keys import make_key

OWN, FOREIGN = "ownname", "foreignname"
USERS = """
no_auth_user: others
authorization { users: [
  { user: others, password: others }
  { nkey: %s, permissions: {
    publish: { deny: ">" }
    subscribe: { allow: "smartgw.c1.host.*.*", deny: "smartgw.c1.host.host-1.*" }
  } }
] }
"""


def apps(name: str, count: int) -> Iterator[App]:
    for number in range(count):
        yield App(f"{name}-{number}", hostnames=(f"www.{name}-{number}.example",), tenant=name)


def contents(gateway: Gateway) -> Iterator[bytes]:
    """Yield the contents of a gateway's files and of its writable memory."""
    yield from (path.read_bytes() for path in gateway.folder.rglob("*") if path.is_file())
    for pid in (gateway.pid, *gateway.worker_pids()):
        yield from writable_memory(Path(f"/proc/{pid}"))


def writable_memory(process: Path) -> Iterator[bytes]:
    with (process / "mem").open("rb", buffering=0) as memory:
        for line in (process / "maps").read_text().splitlines():
            if line.split()[1].startswith("rw"):
                start, end = (int(word, 16) for word in line.split()[0].split("-"))
                with contextlib.suppress(OSError):  # the mapping was freed in the meantime
                    memory.seek(start)
                    yield memory.read(end - start)


def bytes_received(gateway: Gateway) -> int:
    return int(json.loads(gateway.internal("/api/v3/status")[1])["shared_state"]["received_bytes"])


@pytest.fixture
def platform(tmp_path: Path) -> Iterator[Platform]:
    users = USERS % make_key(tmp_path / "nats.seed")
    with run_platform(nats=Nats(users, jetstream=True)) as platform:
        yield platform


def test_only_changes_of_its_own_tenant_reach_the_gateway(
    platform: Platform, tmp_path: Path
) -> None:
    """Changes arrive as diffs, and no other tenant's name is on disk or in memory."""
    cluster = platform.cluster
    host, _ = (cluster.host(app=f"{name}-0") for name in (OWN, FOREIGN))
    platform.gateway.kill()
    fill(cluster, chain(apps(OWN, 5_000), apps(FOREIGN, 100)))
    platform.gateway.start()
    # The gateway is ready with its saved state, but accepts changes only after reading the bucket.
    wait_until(platform.gateway.revision)
    edge = platform.remote_gateway(
        "edge-1", OWN, nats={"nkey_seed_file": str(tmp_path / "nats.seed")}
    )
    cluster.gateways.append(edge)
    edge.spawn()
    wait_until(lambda: platform.row("edge-1").get("status") == "acked")
    wait_until(lambda: edge.request(host.hostname).status == 200)
    initial_bytes = bytes_received(edge)
    for number in range(1, 4):
        before = bytes_received(edge)
        for name in (OWN, FOREIGN):
            platform.call_ok("PUT", f"apps/{name}-{number}", {"tenant": name, "state": "suspended"})
        wait_until_suspended(edge, f"{OWN}-{number}.{BASE_DOMAIN}")
        assert bytes_received(edge) - before <= initial_bytes / 100
    occurrences = dict.fromkeys((OWN, FOREIGN), 0)
    for data in contents(edge):
        for name in occurrences:
            occurrences[name] += data.count(name.encode()) + data.count(
                name.encode().hex().encode()
            )
    assert occurrences[OWN] > 0
    assert occurrences[FOREIGN] == 0
    assert "Violation" not in cluster.nats.log()
