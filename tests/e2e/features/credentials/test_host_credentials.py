"""A join token gives a listening host NATS credentials, which it renews with its key."""

import asyncio
import json
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from smartgw.cli.main import main
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.joining.client import CheckInClient, describe_failure
from smartgw_hosts.joining.identity import ensure_identity
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.nats_client.credentials import NatsCredentials
from smartgw_hosts.sidecar.server import Sidecar
from smartgw_hosts.tunnel.dial import TunnelRefused
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.gateways.gateway import identity_of, wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.state.state_stores import until


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    with InstalledMachine(tmp_path_factory.mktemp("m")) as started:
        started.init("--cluster", "east")
        yield started


@pytest.fixture(scope="module")
def app() -> Iterator[Upstream]:
    upstream = Upstream(serve)
    yield upstream
    upstream.close()


@pytest.fixture(autouse=True)
def state_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def invite(machine: InstalledMachine, capsys: pytest.CaptureFixture[str], app_id: str) -> str:
    argv = [
        "invite",
        "host",
        "--app",
        app_id,
        "--dir",
        str(machine.directory.root),
        "--json",
    ]
    assert main(argv) == 0
    return str(json.loads(capsys.readouterr().out)["join"])


def healthy_hosts(machine: InstalledMachine, app_id: str) -> list[str]:
    hosts = machine.api.get("/api/v3/hosts")["hosts"]
    return [row["host_id"] for row in hosts if row["state"] == "healthy" and app_id in row["apps"]]


def test_one_token_works_with_a_listener_and_with_a_tunnel(
    machine: InstalledMachine, app: Upstream, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    argv = (app.address, "--join", invite(machine, capsys, "shop"))
    listen = ("--listen", f"0.0.0.0:{free_port()}")
    host_ids = set()
    for options in (listen, ()):
        with host(*argv, *options, "--json") as process:
            assert process.stdout is not None
            result = json.loads(process.stdout.readline())
            assert result["urls"] == [f"https://shop.{DOMAIN}:{machine.ports.https}/"]
            host_ids.add(result["host_id"])
            wait_until(lambda: set(healthy_hosts(machine, "shop")) == host_ids)
            process.terminate()
            assert process.wait() == 0
    assert main(["host", *argv, *listen, "--check"]) == 0
    assert "east owns shop" in capsys.readouterr().out
    assert main(["host", *argv, *listen, "--key", str(tmp_path / "other.seed")]) == 1
    assert "create a new token: smartgw invite host" in " ".join(capsys.readouterr().err.split())


@pytest.mark.smoke
async def test_the_sdk_announces_itself_and_learns_the_owner(
    machine: InstalledMachine, app: Upstream, capsys: pytest.CaptureFixture[str]
) -> None:
    token = JoinToken.parse(invite(machine, capsys, "sdk"))
    # The first gateway in the token is off.
    token = replace(token, urls=("https://127.0.0.1:1", *token.urls))
    port = free_port()
    agent = HostAgent.join(token.encode(), address=f"http://127.0.0.1:{port}")
    async with Sidecar(agent.responder, ("127.0.0.1", port), ("127.0.0.1", app.port)), agent:
        await until(lambda: healthy_hosts(machine, "sdk") == [agent.host_id])
        assert agent.owner_of("sdk") == "east"
        assert agent.guard.check("sdk")
        pending = machine.api.get("/api/v3/cluster-keys")["pending"]
        assert agent.host_id not in {entry["host_id"] for entry in pending}


async def test_a_host_with_an_outdated_pin_is_told_the_cause_once(
    machine: InstalledMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    token = JoinToken.parse(invite(machine, capsys, "outdated"))
    urls = tuple(f"https://{name}:{machine.ports.https}" for name in ("127.0.0.1", "localhost"))
    token = replace(token, urls=urls, pins=(identity_of("previous").public_key,))
    key_file, host_id = ensure_identity(token, "", None)
    client = CheckInClient(token, host_id=host_id, key_file=key_file)
    with closing(client), pytest.raises(OSError, match="pinned key") as raised:
        await client.check_in(("outdated",), None)
    message = describe_failure(raised.value)
    assert message.startswith(", ".join(urls))
    assert message.count("has a new key") == 1
    assert "firewall" not in message


@pytest.mark.parametrize("listens", [False, True])
async def test_a_check_in_says_whether_the_app_has_another_healthy_host(
    machine: InstalledMachine,
    app: Upstream,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    listens: bool,
) -> None:
    app_id = "direct-pair" if listens else "tunneled-pair"

    async def has_other_hosts(token: JoinToken, key_name: str) -> bool:
        key_file, host_id = ensure_identity(token, "", tmp_path / key_name)
        with closing(CheckInClient(token, host_id=host_id, key_file=key_file)) as client:
            apps = tuple(dict.fromkeys((app_id, *token.apps)))
            return (await client.check_in(apps, None)).has_other_hosts

    async def until_answer(expected: bool) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT):
            while await has_other_hosts(second, "second") != expected:  # noqa: ASYNC110
                await asyncio.sleep(0.5)  # check-ins are rate-limited

    first, second, stranger = (
        JoinToken.parse(invite(machine, capsys, name)) for name in (app_id, app_id, "stranger")
    )
    assert not await has_other_hosts(second, "second")
    options = ("--listen", f"0.0.0.0:{free_port()}") if listens else ()
    with host(app.address, "--join", first.encode(), "--key", str(tmp_path / "first"), *options):
        await until_answer(True)
        assert not await has_other_hosts(first, "first")
        assert not await has_other_hosts(stranger, "stranger")
    await until_answer(False)


async def test_a_host_trusts_the_remote_gateways_that_serve_all_of_its_apps(
    machine: InstalledMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    token = JoinToken.parse(invite(machine, capsys, "trusting"))
    key_file, host_id = ensure_identity(token, "", None)
    client = CheckInClient(token, host_id=host_id, key_file=key_file)
    machine.api.put("/api/v3/tenants/acme", {})
    keys = {tenant: identity_of(tenant).public_key for tenant in ("default", "acme")}
    for tenant, key in keys.items():
        path = f"/api/v3/gateways/edge-{tenant}"
        bearer = {
            "Authorization": f"Bearer {machine.api.put(path, {'tenants': [tenant]})['token']}"
        }
        url = f"http://127.0.0.1:{machine.ports.internal}{path}/bundle?public_key={key.text}"
        async with aiohttp.request("GET", url, headers=bearer) as response:
            assert response.status == 200

    async def trusted(*apps: str) -> set[str]:
        await client.check_in(apps, None)
        assert client.trusts(token.pins[0])
        assert not client.trusts(None)
        return {tenant for tenant, key in keys.items() if client.trusts(key)}

    machine.api.put("/api/v3/apps/theirs", {"tenant": "acme"})
    with closing(client):
        assert await trusted("trusting") == {"default"}
        assert await trusted("trusting", "theirs") == set()
        machine.api.request("DELETE", "/api/v3/gateways/edge-default")
        assert await trusted("trusting") == set()
    machine.api.request("DELETE", "/api/v3/gateways/edge-acme")


@pytest.mark.smoke
async def test_credentials_are_limited_and_end_with_the_enrollment(
    machine: InstalledMachine, capsys: pytest.CaptureFixture[str]
) -> None:
    token = JoinToken.parse(invite(machine, capsys, "limited"))
    key_file, host_id = ensure_identity(token, "", None)
    first = CheckInClient(token, host_id=host_id, key_file=key_file)
    user = first.nats_key
    await first.check_in(("limited",), None)
    first.close()
    # The key alone is enough from now on.
    client = CheckInClient(replace(token, secret="none.none"), host_id=host_id, key_file=key_file)
    access = (await client.check_in(("limited",), user.public_key)).nats
    assert access is not None
    nats = NatsClient((), name="test", deferred=True)
    tls = ssl.create_default_context(cadata=access.roots)
    nats.reconfigure(access.servers, credentials=NatsCredentials(access.jwt, user), tls=tls)
    await nats.start()
    try:
        await until(lambda: nats.connected)
        subjects = {
            f"smartgw.east.host.{host_id}.heartbeat": True,
            "smartgw.east.host.other.heartbeat": False,
            "$KV.smartgw.apps.shop": False,
        }
        for subject, allowed in subjects.items():
            nats.last_error = ""
            nats.publish(subject, b"")
            await nats.ping()
            assert ("permissions violation" not in nats.last_error) == allowed
    finally:
        await nats.stop()
    await asyncio.to_thread(machine.api.delete, f"/api/v3/join-tokens/{token.token_id}")
    with pytest.raises(TunnelRefused, match="not_enrolled"):
        await check_in_until_rejected(client, user.public_key)


async def check_in_until_rejected(client: CheckInClient, nats_user: str) -> None:
    for _ in range(100):
        await client.check_in(("limited",), nats_user)
        await asyncio.sleep(0.1)


def test_the_sdk_needs_only_its_base_dependencies() -> None:
    blocked = "sys.modules.update(dict.fromkeys(['ngh2', 'smartgw', 'aiohttp', 'cryptography']))"
    subprocess.run(
        [sys.executable, "-c", f"import sys; {blocked}; import smartgw_hosts.agent"], check=True
    )
