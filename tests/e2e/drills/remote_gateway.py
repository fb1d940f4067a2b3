"""Runs a remote gateway with many apps, using a NATS user that cannot access the bucket.

`python -m tests.e2e.drills.remote_gateway [--apps N]` measures the latency and size of each change,
then searches the gateway's files and memory for another tenant's names.
"""

import argparse
import contextlib
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from pathlib import Path

from smartgw.features.apps.records import App
from tests.e2e.drills.many_apps import SuspensionProbe, fill
from tests.support.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.nats_keys import make_key
from tests.support.servers import Nats
from tests.support.tenant_gateways import Platform, run_platform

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
    process = Path(f"/proc/{gateway.pid}")
    with (process / "mem").open("rb", buffering=0) as memory:
        for line in (process / "maps").read_text().splitlines():
            if line.split()[1].startswith("rw"):
                start, end = (int(word, 16) for word in line.split()[0].split("-"))
                with contextlib.suppress(OSError):  # the mapping was freed in the meantime
                    memory.seek(start)
                    yield memory.read(end - start)


def bytes_received(gateway: Gateway) -> int:
    return int(json.loads(gateway.internal("/api/v3/status")[1])["shared_state"]["received_bytes"])


def wait_with_slow_polling(condition: Callable[[], bool], description: str) -> None:
    """Wait for slow work, polling rarely to avoid slowing the gateway down."""

    def check_after_delay() -> bool:
        time.sleep(1)
        return condition()

    begun = time.monotonic()
    wait_until(check_after_delay, 600, description)
    print(f"{description} after {time.monotonic() - begun:.0f} s", flush=True)


def drill(platform: Platform, seed: Path, count: int, changes: int) -> tuple[str, bool]:
    cluster = platform.cluster
    host, _ = (cluster.host(app=f"{name}-0") for name in (OWN, FOREIGN))
    platform.gateway.kill()
    fill(cluster, chain(apps(OWN, count), apps(FOREIGN, 1_000)))
    platform.gateway.spawn()
    wait_with_slow_polling(platform.gateway.ready, "the source has read the bucket")
    edge = platform.remote_gateway("edge-1", OWN, nats={"nkey_seed_file": str(seed)})
    cluster.gateways.append(edge)
    edge.spawn()
    wait_with_slow_polling(
        lambda: platform.row("edge-1").get("status") == "acked", "the bundle is applied"
    )
    wait_until(lambda: edge.request(host.hostname).status == 200)
    initial_bytes, probe, seconds, sizes = bytes_received(edge), SuspensionProbe(edge), [], []
    for number in range(1, changes + 1):
        before, begun = bytes_received(edge), time.monotonic()
        for name in (OWN, FOREIGN):
            platform.call_ok("PUT", f"apps/{name}-{number}", {"tenant": name, "state": "suspended"})
        probe.wait(f"{OWN}-{number}.{BASE_DOMAIN}")
        seconds.append(time.monotonic() - begun)
        sizes.append(bytes_received(edge) - before)
    occurrences = dict.fromkeys((OWN, FOREIGN), 0)
    for data in contents(edge):
        for name in occurrences:
            occurrences[name] += data.count(name.encode()) + data.count(
                name.encode().hex().encode()
            )
    refused = cluster.nats.log().count("Violation")
    figure = (
        f"{count:,} apps: changes applied in {statistics.median(seconds):.2f} s, at most "
        f"{max(seconds):.2f} s; at most {max(sizes):,} of {initial_bytes:,} bytes; on its disk "
        "and in its "
        f"memory {occurrences[OWN]:,} own names and {occurrences[FOREIGN]} foreign; {refused} "
        "refused by NATS"
    )
    private = occurrences[OWN] > 0 and not occurrences[FOREIGN] and not refused
    return figure, private and max(seconds) <= 2 and 100 * max(sizes) <= initial_bytes


def main(argv: Sequence[str]) -> int:
    """Run the drill and print the result."""
    parser = argparse.ArgumentParser("apart", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--apps", type=int, default=100_000)
    parser.add_argument("--changes", type=int, default=30)
    args = parser.parse_args(argv)
    with tempfile.TemporaryDirectory() as folder:
        seed = Path(folder) / "bus.seed"
        with run_platform(nats=Nats(USERS % make_key(seed), jetstream=True)) as platform:
            figure, good = drill(platform, seed, args.apps, args.changes)
    print(figure)
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
