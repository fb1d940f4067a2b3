"""Tunnel hosts follow a cluster key rotation, as described in docs/operations/manual-setup.md."""

import json
import signal
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw_hosts import keyfile
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.identity import PublicKey
from tests.support.apps.upstreams import Upstream, serve
from tests.support.clients.raw_peer import entry, write_list
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Gateway,
    Sidecar,
    seed_file,
    wait_until,
)
from tests.support.gateways.generations import (
    Successor,
    exit_code,
    gateway_with_handover,
    signal_and_wait,
)
from tests.support.hosts.tunnel_hosts import TunneledHost, TunnelHostProcess
from tests.support.processes.servers import Nats, free_port
from tests.support.state.state_stores import BUCKET


class JoinedHost(TunnelHostProcess):
    """`smartgw host --join`, with `--force` because other hosts serve the same address."""

    def __init__(self, cluster: Cluster, host_id: str, to_port: int, join: str) -> None:
        super().__init__(
            cluster,
            host_id,
            host_id,
            to_port,
            JoinToken.parse(join).urls[0],
            "--join",
            join,
            "--force",
        )


@contextmanager
def load(gateway: Gateway, apps: Sequence[str]) -> Iterator[Counter[object]]:
    """Send writes to each app, because they are not retried, and yield the outcome counts."""
    outcomes = Counter[object]()
    stop = threading.Event()

    def send() -> None:
        while not stop.wait(0.02):
            for app in apps:
                try:
                    status = gateway.request(f"{app}.{BASE_DOMAIN}", "/", "POST", body=b"x").status
                    outcomes[200 if status == 200 else (app, status)] += 1
                except (OSError, AssertionError) as error:
                    outcomes[app, repr(error)] += 1

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield outcomes
    finally:
        stop.set()
        thread.join()


def test_a_key_rotation_loses_no_request(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old = keyfile.generate(tmp_path / "old.seed")
    new = keyfile.generate(tmp_path / "new.seed")
    old_pin = old.public_key.text
    new_pin = new.public_key.text
    address = f"127.0.0.1:{free_port()}"
    url = f"https://{address}"
    directory = tmp_path / "clusters.json"

    def list_keys(*keys: str) -> None:
        write_list(directory, {**entry("c1", url), "keys": keys})

    def smartgw(*words: str) -> Any:
        capsys.readouterr()
        main([*words, "--json", "--endpoint", f"127.0.0.1:{gateway.internal_port}"])
        return json.loads(capsys.readouterr().out)

    def join_string(app_id: str) -> str:
        return str(smartgw("invite", "host", "--app", app_id)["join"])

    def pending(*listed: str) -> dict[str, str] | None:
        report = smartgw("gateways", "cluster-keys")
        states = {host["host_id"]: host["state"] for host in report["pending"]}
        return states if set(report["listed"]) == set(listed) else None

    def make_tunnel_host(host_id: str, pin: str) -> TunnelHostProcess:
        host = TunnelHostProcess(cluster, host_id, host_id, app.port, url, "--pin", pin)
        stack.callback(host.stop)
        return host

    def make_joined_host(host_id: str, join: str) -> TunnelHostProcess:
        host = JoinedHost(cluster, host_id, app.port, join)
        stack.callback(host.stop)
        return host

    def sdk_host() -> TunneledHost:
        host = TunneledHost(
            cluster, "sdk", "sdk", serve, [url], pin=old.public_key, pin_file=tmp_path / "sdk.pins"
        )
        stack.callback(host.stop)
        return host

    def wait_for(*apps: str) -> None:
        wait_until(
            lambda: all(gateway.request(f"{app_id}.{BASE_DOMAIN}").status == 200 for app_id in apps)
        )

    with ExitStack() as stack:
        nats = stack.enter_context(Nats(jetstream=True))
        cluster = Cluster(nats=nats)
        stack.callback(cluster.stop)
        app = Upstream(serve)
        stack.callback(app.close)
        enrolled = ("sidecar", "pinned", "sdk", "asleep", "absent")
        for name in enrolled:
            cluster.enroll(name, [name])
        list_keys(old_pin)
        gateway = gateway_with_handover(
            cluster,
            {
                "listen": {"peers": address},
                "identity": {"seed_file": str(tmp_path / "old.seed")},
                "peers": {"file": str(directory)},
                "state": {"bucket": BUCKET},
                "processes": {"shutdown_delay": 0},
            },
        )
        stack.callback(gateway.stop)
        sidecar = Sidecar(
            cluster, "sidecar", ["sidecar"], app.port, raw=False, options=("--pin", old_pin)
        )
        stack.callback(sidecar.stop)
        pinned = make_tunnel_host("pinned", old_pin)
        offline_host = make_tunnel_host("asleep", old_pin)
        joined = make_joined_host("joined", join_string("joined"))
        sdk = sdk_host()
        for host in (sidecar, pinned, offline_host, joined):
            host.spawn()
        serving = ("sidecar", "pinned", "joined", "sdk")
        wait_for(*serving, "asleep")
        signal_and_wait(offline_host)

        with load(gateway, serving) as outcomes:
            list_keys(old_pin, new_pin)
            offline = {"asleep": "missing_key", "absent": "unknown"}
            wait_until(lambda: pending(old_pin, new_pin) == offline)
            assert (
                main(
                    ["gateways", "cluster-keys", "--endpoint", f"127.0.0.1:{gateway.internal_port}"]
                )
                == 1
            )
            assert "3/5 tunnel hosts are ready" in capsys.readouterr().out
            stored_pins = sidecar.key.with_name("host.seed.pins")
            wait_until(lambda: stored_pins.exists() and new_pin in stored_pins.read_text())
            mid_rotation_join = join_string("late")

            gateway.config.write_text(gateway.config.read_text().replace("old.seed", "new.seed"))
            successor = Successor(gateway)
            stack.callback(successor.stop)
            successor.start()
            assert exit_code(gateway) == 0
            first, gateway = gateway, successor

            list_keys(new_pin)
            wait_until(lambda: pending(new_pin) == {"asleep": "unknown", "absent": "unknown"})
            wait_until(lambda: json.loads(stored_pins.read_text())["keys"] == [new_pin])
            sent = outcomes[200]
            wait_until(lambda: outcomes[200] > sent + len(serving))
        assert set(outcomes) == {200}, outcomes

        # The hosts restart with their original commands, which name only the old key.
        for host in (pinned, joined):
            signal_and_wait(host, signal.SIGKILL)
        sdk.stop()
        wait_until(
            lambda: not any(gateway.host_record(app_id).get("tunnels") for app_id in serving[1:])
        )
        for host in (pinned, joined, offline_host, make_joined_host("late", mid_rotation_join)):
            host.spawn()
        sdk_host()
        wait_for(*serving, "late")

        # A host that was offline during the rotation reports why it is locked out, and a new pin
        # fixes it.
        wait_until(lambda: "or a manual rotation" in offline_host.log())
        assert f"its key is {new_pin}" in offline_host.log()
        make_tunnel_host("asleep", new_pin).spawn()
        wait_for("asleep")

        # The old key can no longer be used to impersonate a gateway.
        for process in (pinned, joined, gateway):
            assert signal_and_wait(process) == 0
        gateway.config.write_text(gateway.config.read_text().replace("new.seed", "old.seed"))
        gateway.spawn()
        wait_until(lambda: Gateway.ready(gateway))
        for host in (pinned, joined):
            host.spawn()
            wait_until(lambda host=host: "was retired by a key rotation" in host.log())  # type: ignore[misc]
        for server in (first, gateway, sidecar, pinned, joined, offline_host):
            assert "Traceback" not in server.log()


def test_gateways_with_different_keys_see_each_other(tmp_path: Path) -> None:
    """Gateways with different keys see each other, so hosts learn of all of them."""
    seeds = [seed_file(tmp_path / f"{name}.seed", name) for name in ("old", "new")]
    keys: list[PublicKey] = [keyfile.load(seed).public_key for seed in seeds]
    addresses = [f"127.0.0.1:{free_port()}" for _ in seeds]
    urls = [f"https://{address}" for address in addresses]
    directory = tmp_path / "clusters.json"
    write_list(directory, {**entry("c1", *urls), "keys": [key.text for key in keys]})

    def report(gateway: Gateway) -> Any:
        return json.loads(gateway.internal("/api/v3/cluster-keys")[1])

    def stored_keys() -> set[str]:
        return set(json.loads((tmp_path / "pins").read_text())["keys"])

    with ExitStack() as stack:
        cluster = Cluster()
        cluster.enroll("host-0")
        stack.callback(cluster.stop)
        instances = [
            Gateway(
                cluster,
                {
                    "listen": {"peers": address},
                    "identity": {"seed_file": str(seed)},
                    "peers": {"file": str(directory)},
                    "tunnels": {"url": f"https://{address}"},
                },
            )
            for seed, address in zip(seeds, addresses, strict=True)
        ]
        gateways = cluster.start(*instances)
        host = TunneledHost(
            cluster, "shop", "host-0", serve, urls[:1], pin=keys[0], pin_file=tmp_path / "pins"
        )
        stack.callback(host.stop)
        wait_until(lambda: all(app_id.state("host-0") == "healthy" for app_id in gateways))

        # The host keeps a key for as long as a connected gateway uses it, and no longer.
        write_list(directory, {**entry("c1", *urls), "keys": [keys[1].text]})
        for gateway in gateways:
            wait_until(lambda gateway=gateway: report(gateway)["listed"] == [keys[1].text])  # type: ignore[misc]
        wait_until(lambda: stored_keys() == {key.text for key in keys})
        gateways[0].stop()
        wait_until(lambda: stored_keys() == {keys[1].text})
