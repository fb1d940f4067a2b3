"""`smartgw gateways rotate` with real servers."""

import asyncio
import contextlib
import json
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.features.changes.backup.archive import read_backup
from smartgw.features.gateways.local.backup_key import BackupKey
from smartgw.features.kinds import load_kinds
from smartgw.state.disk.folder import retired_key_file
from smartgw_hosts import keyfile
from smartgw_hosts.joining.client import CheckInClient
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.tunnel.dial import TunnelRefused
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.clients.raw_http import Downstream
from tests.support.clients.tls import shared_ca
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import free_port

pytestmark = pytest.mark.slow


def _succeeds(result: tuple[int, str, str]) -> str:
    code, output, errors = result
    assert code == 0, output + errors
    return output


def _rotate(machine: InstalledMachine) -> str:
    return _succeeds(machine.run("gateways", "rotate"))


def _request_shop(machine: InstalledMachine) -> object:
    try:
        with Downstream((machine.address, machine.ports.http)) as client:
            client.send(b"GET / HTTP/1.1\r\nHost: shop.%b\r\n\r\n" % DOMAIN.encode())
            return client.read_response().status
    except Exception as error:
        return repr(error)


@contextlib.contextmanager
def _no_request_fails(*machines: InstalledMachine) -> Iterator[None]:
    wait_until(lambda: all(_request_shop(machine) == 200 for machine in machines))
    results: Counter[object] = Counter()
    done = threading.Event()

    def send() -> None:
        while not done.wait(0.05):
            results.update(map(_request_shop, machines))

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    assert results.keys() == {200}, results


def _enroll(machine: InstalledMachine, key: Path) -> None:
    public_key = keyfile.generate(key).public_key.text
    machine.api.put(f"/api/v3/enrollments/east/{key.stem}", {"key": public_key, "apps": ["shop"]})


@contextlib.contextmanager
def _shop(machine: InstalledMachine, key: Path) -> Iterator[None]:
    """Run a tunnel host for the app `shop`, which pins the current cluster key."""
    machine.api.put("/api/v3/apps/shop", {"label": "shop", "plain_http": True, "owner": "east"})
    _enroll(machine, key)
    app = Upstream(serve)
    options = ["--app", "shop", "--id", key.stem, "--key", str(key)]
    options += ["--tunnel", f"https://{machine.address}:{machine.ports.https}"]
    options += ["--pin", machine.membership.clusters[0].keys[0]]
    process = Program([*SMARTGW, "host", app.address, *options])
    try:
        yield
    finally:
        process.kill()
        process.communicate()
        app.close()


def _key_files(machine: InstalledMachine) -> set[str]:
    directory = machine.directory
    paths = (
        directory.cluster_key,
        directory.encryption_key,
        directory.secondary_encryption_key,
        directory.machine_key,
        directory.tls_key,
        directory.nats_credentials,
    )
    return {path.read_text() for path in paths}


def _keys_for_backup(machine: InstalledMachine, path: Path) -> Counter[str]:
    """Take a backup, and return the number of secrets by the ID of their encryption key."""
    _succeeds(machine.run("backup", "create", str(path)))
    load_kinds()
    return read_backup(path, BackupKey(machine.directory.backup_key)).required_keys()


def test_every_key_is_replaced_without_failing_a_request(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    with InstalledMachine(tmp_path) as machine:
        machine.init("--cluster", "east")
        machine.api.put("/api/v3/secrets/token", {"value": "hunter2"})
        chain, key = shared_ca().sign(["a.test"], time.time())
        supplied = {
            "hostnames": ["a.test"],
            "renew": False,
            "certificate": chain.decode(),
            "key": key.decode(),
        }
        machine.api.put("/api/v3/certificates/a", supplied)
        with _shop(machine, tmp_path / "shop-1.seed"), _no_request_fails(machine):
            # Those two, the built-in CA's key and a certificate's key.
            wait_until(lambda: _keys_for_backup(machine, backup).total() >= 4)
            old_files = _key_files(machine)
            output = _rotate(machine)

        assert "Take a new one with: smartgw backup create" in " ".join(output.split())
        assert not old_files & _key_files(machine)
        assert "foreign_key" not in machine.directory.log("gateway").read_text()
        assert not retired_key_file(machine.directory.cluster_key).exists()
        assert not list(machine.directory.data.rglob("*.refused-*"))
        new_id = keyfile.load(machine.directory.encryption_key).public_key.key_id
        assert _keys_for_backup(machine, backup).keys() == {new_id}
        cluster_key = keyfile.load(machine.directory.cluster_key).public_key.text
        assert machine.membership.clusters[0].keys == (cluster_key,)
        assert len(machine.membership.machines[0].trusted_keys) == 1

        key_file = tmp_path / "new-backup.key"
        _succeeds(machine.run("gateways", "rotate", "backup-key", "--key-file", str(key_file)))
        wait_until(lambda: BackupKey(key_file).secrets_of(machine.membership.machines[0]))


def test_rotation_waits_for_stored_certificates_while_no_ca_is_set(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        wait_until(lambda: _keys_for_backup(machine, backup).total() >= 2)
        _succeeds(machine.run("config", "unset", "acme.directories", "--wait"))
        machine.run("gateways", "rotate", "encryption-key", "--timeout", "0")
        wait_until(lambda: "acme.directories" in machine.run("gateways", "rotate", "--status")[1])

        _succeeds(machine.run("config", "set", "acme.directories=local"))
        wait_until(lambda: not machine.membership.rotating)
        new_id = keyfile.load(machine.directory.encryption_key).public_key.key_id
        assert _keys_for_backup(machine, backup).keys() == {new_id}


@pytest.mark.parametrize("key", ["encryption-key", "cluster-key"])
def test_rotation_waits_until_the_state_is_saved(tmp_path: Path, key: str) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        machine.api.put("/api/v3/secrets/token", {"value": "hunter2"})
        # The next gateway process cannot open this file, and therefore cannot save its state.
        lock = machine.directory.data / "gateway/desired.lock"
        wait_until(lock.exists)
        lock.unlink()
        lock.mkdir()
        machine.run("gateways", "rotate", key, "--timeout", "0")
        wait_until(lambda: "saving its state" in machine.run("gateways", "rotate", "--status")[1])

        lock.rmdir()
        wait_until(lambda: not machine.membership.rotating)


def test_offline_host_is_named_and_the_rotation_survives_a_power_loss(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init("--cluster", "east")
        machine.api.put("/api/v3/apps/shop", {})
        _enroll(machine, tmp_path / "laptop.seed")
        old_key = machine.directory.cluster_key.read_text()
        token_id = machine.api.post("/api/v3/join-tokens", {"role": "gateway"})["token_id"]
        assert token_id in json.dumps(machine.api.get("/api/v3/join-tokens"))

        code, output, _ = machine.run("gateways", "rotate", "cluster-key", "--timeout", "0")
        assert code == 1
        assert token_id not in json.dumps(machine.api.get("/api/v3/join-tokens"))
        assert "continues by itself" in output
        wait_until(
            lambda: "lack the new key: laptop" in machine.run("gateways", "rotate", "--status")[1]
        )
        assert machine.directory.cluster_key.read_text() == old_key

        machine.run("gateways", "rotate", "--force", "--timeout", "0")
        wait_until(lambda: machine.directory.cluster_key.read_text() != old_key)
        machine.stop(signal.SIGKILL)
        machine.start()

        wait_until(lambda: not machine.membership.rotating)
        rotations = json.loads(_succeeds(machine.run("gateways", "rotate", "--status", "--json")))[
            "rotations"
        ]
        assert [(entry["id"], entry["phase"]) for entry in rotations] == [
            ("cluster-key-east", "done")
        ]


def test_a_host_that_missed_two_rotations_returns_unless_it_was_revoked(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init("--cluster", "east")
        invited = machine.run("invite", "host", "--app", "shop", "--uses", "2", "--json")
        token = JoinToken.parse(json.loads(_succeeds(invited))["join"])

        async def check_in(host_id: str) -> None:
            client = CheckInClient(token, host_id=host_id, key_file=tmp_path / f"{host_id}.seed")
            with contextlib.closing(client):
                await client.check_in(("shop",), None)

        for host_id in ("shop-laptop", "shop-stolen"):
            keyfile.generate(tmp_path / f"{host_id}.seed")
            asyncio.run(check_in(host_id))
        _succeeds(machine.run("hosts", "revoke", "shop-stolen"))
        for _ in range(2):
            _succeeds(machine.run("gateways", "rotate", "cluster-key", "--force"))

        assert "new invitation" not in machine.run("status")[1]
        asyncio.run(check_in("shop-laptop"))
        with pytest.raises(TunnelRefused):
            asyncio.run(check_in("shop-stolen"))


def _shared_keys(machine: InstalledMachine) -> tuple[str, str]:
    return machine.directory.cluster_key.read_text(), machine.directory.encryption_key.read_text()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[InstalledMachine]]:
    """Two machines in east and one in west, with a secret and a host that announces on NATS."""
    with contextlib.ExitStack() as stack:
        first, second, west = found = [
            stack.enter_context(InstalledMachine(tmp_path, f"gw-{n}", address=f"127.0.0.{n}"))
            for n in (1, 2, 3)
        ]
        first.init("--cluster", "east")
        first.api.put("/api/v3/secrets/token", {"value": "hunter2"})
        first.api.put("/api/v3/apps/shop", {"plain_http": True, "owner": "east"})
        invitation = json.loads(_succeeds(first.run("invite", "host", "--app", "shop", "--json")))
        second.set_up("join", first.invite())
        west.set_up("join", first.invite(), "--cluster", "west", "--pin")
        app = stack.enter_context(contextlib.closing(Upstream(serve)))
        options = ("--force", "--join", invitation["join"], "--listen", f"127.0.0.1:{free_port()}")
        stack.enter_context(host(app.address, *options, XDG_STATE_HOME=str(tmp_path / "host")))
        yield found


@pytest.mark.timeout(600)
def test_a_gateway_serves_alone_after_a_power_loss_during_the_switch(
    machines: list[InstalledMachine],
) -> None:
    first, *others = machines
    directory = first.directory
    wait_until(lambda: any(b'"shop"' in p.read_bytes() for p in directory.data.rglob("snapshot")))
    old_key = directory.cluster_key.read_text()
    first.run("gateways", "rotate", "cluster-key", "--timeout", "0")
    wait_until(lambda: directory.cluster_key.read_text() != old_key)
    for machine in machines:
        machine.stop(signal.SIGKILL)

    first.start()
    wait_until(lambda: _request_shop(first) == 200)

    for machine in others:
        machine.start()
    wait_until(lambda: not first.membership.rotating, timeout=180)
    for machine in machines:
        assert not retired_key_file(machine.directory.cluster_key).exists()
        assert not list(machine.directory.data.rglob("*.refused-*"))


@pytest.mark.timeout(600)
def test_two_clusters_rotate_together(machines: list[InstalledMachine]) -> None:
    first, second, west = machines
    old_files = [_key_files(machine) for machine in machines]
    with _no_request_fails(first, west):
        _rotate(first)

    for machine, old in zip(machines, old_files, strict=True):
        assert not old & _key_files(machine)
    cluster_key, encryption_key = _shared_keys(first)
    assert _shared_keys(second) == (cluster_key, encryption_key)
    assert _shared_keys(west)[0] != cluster_key
    assert _shared_keys(west)[1] == encryption_key


@pytest.mark.timeout(600)
def test_removal_rotates_the_secrets_that_the_machine_held(
    machines: list[InstalledMachine], tmp_path: Path
) -> None:
    first, second, west = machines
    held = _shared_keys(second)
    west_key, _ = _shared_keys(west)
    second.stop(signal.SIGKILL)
    wait_until(lambda: first.api.request("PUT", "/api/v3/apps/blog", {}).status < 300)

    assert "rotate the secrets" in _succeeds(first.run("gateways", "remove", second.id, "--force"))
    with _no_request_fails(first, west):
        wait_until(lambda: first.membership.rotations and not first.membership.rotating, 300)

    assert not {*held} & (_key_files(first) | _key_files(west))
    assert _shared_keys(west) == (west_key, _shared_keys(first)[1])
    new_id = keyfile.load(first.directory.encryption_key).public_key.key_id
    assert _keys_for_backup(first, tmp_path / "backup").keys() == {new_id}
