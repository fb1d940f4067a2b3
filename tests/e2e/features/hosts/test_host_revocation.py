"""A revoked host loses all access, and no host protects a removed machine."""

import asyncio
import signal
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from smartgw.client.client import ApiClient
from smartgw.features.gateways.invitation import Invitation
from smartgw_hosts.joining.client import CheckInClient
from smartgw_hosts.joining.identity import ensure_identity
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.nats_client.credentials import NatsCredentials, NKey
from smartgw_hosts.tunnel.dial import TunnelRefused
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine
from tests.support.state.state_stores import until

TOKENS = "/api/v3/join-tokens"


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    with InstalledMachine(tmp_path_factory.mktemp("m")) as started:
        started.init()
        yield started


class Host:
    """A host that only checks in."""

    def __init__(self, created: Any, key_file: Path) -> None:
        token = JoinToken.parse(created["join"])
        _, self.id = ensure_identity(token, "", key_file)
        self.client = CheckInClient(token, host_id=self.id, key_file=key_file)
        self.nats_states: list[bool] = []

    async def check_in(self, nats_user: str | None = None) -> Any:
        with closing(self.client):
            return (await self.client.check_in((), nats_user)).nats

    @asynccontextmanager
    async def on_nats(self, server: int = 0) -> AsyncIterator[NatsClient]:
        """Stay connected with one JWT, as a host that ignores its revocation would."""
        user = self.client.nats_key
        access = await self.check_in(user.public_key)
        nats = NatsClient((), name=self.id, deferred=True, on_state=self.nats_states.append)
        nats.reconfigure(
            [access.servers[server]],
            credentials=NatsCredentials(access.jwt, user),
            tls=ssl.create_default_context(cadata=access.roots),
        )
        await nats.start()
        try:
            await until(lambda: nats.connected)
            yield nats
        finally:
            await nats.stop()


def is_locked_out(nats: NatsClient) -> bool:
    return not nats.connected and "authorization violation" in nats.last_error.lower()


def writer(machine: InstalledMachine, name: str, **scope: object) -> ApiClient:
    body = {"name": name, "permissions": ["read", "write"], **scope}
    token = machine.api.post("/api/v3/tokens", body)["token"]
    return ApiClient(replace(machine.api.gateway, token=token))


def tenant_with_app(machine: InstalledMachine, name: str) -> ApiClient:
    machine.api.put(f"/api/v3/tenants/{name}", {})
    api = writer(machine, name, tenant=name)
    api.put(f"/api/v3/apps/{name}", {})
    return api


async def test_one_host_is_revoked_and_loses_nats(
    machine: InstalledMachine, tmp_path: Path
) -> None:
    created = machine.api.post(TOKENS, {"apps": ["shop"], "uses": 9})
    revoked, kept = (Host(created, tmp_path / name) for name in ("revoked", "kept"))
    async with revoked.on_nats() as lost, kept.on_nats() as working:
        for user in (kept.client.nats_key, NKey("U", bytes(32))):
            with pytest.raises(TunnelRefused, match="the same nats_user"):
                await revoked.check_in(user.public_key)
        code, _, errors = await asyncio.to_thread(machine.run, "hosts", "revoke", revoked.id)
        assert code == 0, errors
        assert "admits new hosts" in " ".join(errors.split())
        await until(lambda: is_locked_out(lost))
        await working.ping()
        assert kept.nats_states == [True]
        with pytest.raises(TunnelRefused, match="this host was revoked"):
            await revoked.check_in()

        invited_again = Host(machine.api.post(TOKENS, {"apps": ["shop"]}), tmp_path / "revoked")
        async with invited_again.on_nats() as renewed:
            machine.api.delete(f"{TOKENS}/{created['token_id']}")
            await until(lambda: is_locked_out(working))
            await renewed.ping()


def test_a_tenant_revokes_only_its_own_host(machine: InstalledMachine, tmp_path: Path) -> None:
    acme, rival = (tenant_with_app(machine, name) for name in ("acme", "rival"))
    created = acme.post("/api/v3/apps/acme/join-tokens", {})
    host_id = Host(created, tmp_path / "key").id

    def has_tunnels() -> bool:
        return bool(machine.api.get("/api/v3/status")["tunnels"]["open"])

    with (
        closing(Upstream(serve)) as app,
        host(app.address, "--join", created["join"], "--key", str(tmp_path / "key")),
    ):
        wait_until(has_tunnels)
        path = f"{TOKENS}/{created['token_id']}/hosts/{host_id}"
        assert rival.request("DELETE", path).status == 404
        preview = acme.request("DELETE", f"{path}?dry_run=true").body
        assert host_id in preview["warnings"][0]["message"]
        acme.delete(path)
        wait_until(lambda: not has_tunnels())
    with pytest.raises(TunnelRefused, match="used up"):
        asyncio.run(Host(created, tmp_path / "new-key").check_in())


async def test_tokens_admit_nobody_once_their_creator_is_revoked(
    machine: InstalledMachine, tmp_path: Path
) -> None:
    api = tenant_with_app(machine, "brief")
    unused, used = (api.post("/api/v3/apps/brief/join-tokens", {"uses": 2}) for _ in range(2))
    joined = Host(used, tmp_path / "joined")
    await joined.check_in()
    machine.api.delete("/api/v3/tokens/brief")

    for created in (unused, used):
        with pytest.raises(TunnelRefused):
            await Host(created, tmp_path / "late").check_in()
    await joined.check_in()
    (listed,) = machine.api.get(f"{TOKENS}?app=brief")["tokens"]
    assert "brief" in listed["created_by"]
    assert listed["last_used"] is not None


def test_a_token_for_one_app_manages_only_its_join_tokens(machine: InstalledMachine) -> None:
    for app_id in ("mine", "other"):
        machine.api.put(f"/api/v3/apps/{app_id}", {})
    other = machine.api.post("/api/v3/apps/other/join-tokens", {})
    api = writer(machine, "narrow", apps=["mine"])
    code, _, errors = machine.run("invite", "host", "--app=mine", f"--token={api.gateway.token}")
    assert code == 0, errors
    (own,) = api.get(TOKENS)["tokens"]
    assert api.request("POST", TOKENS, {"apps": ["other"]}).status == 403
    assert api.request("DELETE", f"{TOKENS}/{other['token_id']}").status == 404
    api.delete(f"{TOKENS}/{own['token_id']}")


async def test_the_gateway_role_needs_admin_and_admits_no_host(
    machine: InstalledMachine, tmp_path: Path
) -> None:
    api = writer(machine, "deploy")
    created = machine.api.post(TOKENS, {"role": "gateway"})
    assert api.request("POST", TOKENS, {"role": "gateway"}).status == 403
    assert api.request("DELETE", f"{TOKENS}/{created['token_id']}").status == 403
    host_token = JoinToken.parse(api.post(TOKENS, {"apps": ["shop"]})["join"])
    disguised = replace(host_token, secret=Invitation.find(created["join"]).token)
    with pytest.raises(TunnelRefused, match="not_enrolled"):
        await Host({"join": disguised.encode()}, tmp_path / "key").check_in()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_removed_machine_loses_its_hosts_and_its_key(tmp_path: Path) -> None:
    async def revoke_on_another_machine() -> None:
        direct = Host(first.api.post(TOKENS, {"apps": ["shop"]}), tmp_path / "direct")
        async with direct.on_nats(server=1) as nats:
            await direct.client.leave()
            await until(lambda: is_locked_out(nats))

    with (
        InstalledMachine(tmp_path) as first,
        InstalledMachine(tmp_path, "gw-2", address="127.0.0.2") as second,
        closing(Upstream(serve)) as app,
    ):
        first.init("--app", f"local={app.address}")
        # The first use of a token creates the usage bucket, which the join then replicates.
        created = tenant_with_app(first, "acme").post("/api/v3/apps/acme/join-tokens", {})
        second.set_up("join", first.invite())
        asyncio.run(revoke_on_another_machine())
        asyncio.run(Host(created, tmp_path / "offline").check_in())
        assert second.api.get(f"{TOKENS}?app=local")["tokens"]
        (old_key,) = first.membership.clusters[0].keys

        first.stop(signal.SIGKILL)
        code, _, errors = second.run("gateways", "remove", first.id, "--force")
        assert code == 0, errors
        wait_until(lambda: old_key not in second.membership.clusters[0].keys, 150)
        assert second.api.get(f"{TOKENS}?app=local")["tokens"] == []
