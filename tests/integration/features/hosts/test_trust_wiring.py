"""Enrollments and placements, from the shared state to the requests of both kinds of host."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from smartgw.features.apps.queries import routing_update
from smartgw.features.hosts.records import HostDrain, token_key
from smartgw.features.hosts.registry.records import HostState
from smartgw.features.hosts.tokens import EnrollmentToken, digest_of
from smartgw.state.interface import StateUnavailable
from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.placement import parse_notice
from smartgw_hosts.write_guard import WriteGuard
from tests.support.gateways.gateway import identity_of
from tests.support.in_process.local_plane import until
from tests.support.in_process.wired_gateways import APPS, WiredGateway, WiredHost, wired_gateways

BOTH_KINDS = pytest.mark.parametrize("tunneled", [False, True], ids=["direct", "tunneled"])
OTHER = identity_of("another host")
TUNNEL_PATH = "/.well-known/smartgw/tunnel"
Change = Callable[[Enrollment], Enrollment | None]
REVOCATIONS: dict[str, Change] = {
    "deleted": lambda _: None,
    "another key": lambda enrollment: replace(enrollment, key=OTHER.public_key),
    "expired": lambda enrollment: replace(enrollment, expires=int(time.time()) - 1),
    "another cluster": lambda enrollment: replace(enrollment, cluster="c2"),
    "another app": lambda enrollment: replace(enrollment, apps=("blog",)),
}


@pytest.fixture
async def gateway(tmp_path: Path) -> AsyncIterator[WiredGateway]:
    async with wired_gateways(tmp_path, "c1") as (gateway,):
        yield gateway


@BOTH_KINDS
@pytest.mark.parametrize("name", REVOCATIONS)
async def test_a_revocation_ends_current_and_later_requests(
    gateway: WiredGateway, tunneled: bool, name: str
) -> None:
    host = await gateway.add_host(tunneled=tunneled)
    running = asyncio.create_task(gateway.send("POST", "/slow"))
    await until(lambda: host.requests)
    assert (await gateway.send(app_id="blog")).status == 200  # leaves an idle connection
    changed = REVOCATIONS[name](host.enrollment)
    if changed is None:
        await gateway.write(delete=host.enrollment_key)
    elif changed.cluster != gateway.cluster:
        await gateway.write(changed, delete=host.enrollment_key)
    else:
        await gateway.write(changed)
    await until(running.done)
    assert running.result().status >= 502
    assert (await gateway.send()).source == "no_upstream"
    assert len(host.requests) == 2
    assert gateway.routes_to(host, "blog") == (name == "another app")
    if name != "another app":
        idle = host.requests[1]
        await until(lambda: not gateway.counters.tunnels if tunneled else idle.transport is None)


@pytest.mark.parametrize("is_deleted", [True, False], ids=["deleted", "suspended"])
async def test_the_hosts_of_a_token_stop_in_the_same_step_as_the_token(
    gateway: WiredGateway, is_deleted: bool
) -> None:
    host = WiredHost("h1", "c1")
    token = EnrollmentToken("join-1", digest_of("secret"), APPS, 1, 1, cluster="c1")
    token = token.enroll("h1", host.identity.public_key)
    await gateway.write(token)
    await gateway.connect(host, tunneled=True)
    await until(lambda: gateway.routes_to(host))
    if is_deleted:
        await gateway.write(delete=token_key("join-1"))
    else:
        await gateway.write(replace(token, suspended_for="acme"))
    assert not gateway.routes_to(host)


@pytest.mark.parametrize("fault", ["key", "host", "cluster", "address"])
async def test_an_announced_address_must_answer_as_the_enrolled_host(
    gateway: WiredGateway, fault: str
) -> None:
    host = WiredHost("h1", "c1")
    host.responder = ChallengeResponder(
        OTHER if fault == "key" else host.identity,
        "h2" if fault == "host" else "h1",
        "c2" if fault == "cluster" else "c1",
        lambda: ["http://127.0.0.1:1" if fault == "address" else host.address],
    )
    await gateway.write(host.enrollment)
    await gateway.connect(host)
    discovery = gateway.hosts.known.discovery
    assert discovery is not None
    await until(lambda: discovery.counters["proofs_failed"])
    record = gateway.hosts.known.find("h1")
    assert record is not None
    assert record.state is not HostState.HEALTHY
    assert (await gateway.send()).source == "no_upstream"


async def test_every_new_connection_to_a_verified_host_is_challenged(gateway: WiredGateway) -> None:
    host = await gateway.add_host()
    running = asyncio.create_task(gateway.send("POST", "/slow"))
    await until(lambda: host.requests)
    host.responder._identity = OTHER  # another process has taken over the port
    assert (await gateway.send("POST")).status >= 502
    assert len(host.requests) == 1
    host.release.set()
    assert (await running).status == 200


@BOTH_KINDS
async def test_a_drain_applies_only_in_its_cluster(gateway: WiredGateway, tunneled: bool) -> None:
    host = await gateway.add_host(tunneled=tunneled)
    await gateway.write(HostDrain(cluster="c2", host_id=host.host_id))
    assert gateway.routes_to(host)
    await gateway.write(HostDrain(cluster="c1", host_id=host.host_id))
    assert not gateway.routes_to(host)


@BOTH_KINDS
@pytest.mark.parametrize("moves_first", [True, False], ids=["before it connects", "later"])
async def test_a_host_that_knows_of_a_move_refuses_the_writes_of_a_stale_gateway(
    gateway: WiredGateway, tunneled: bool, moves_first: bool
) -> None:
    before_the_move = partial(routing_update, gateway.context.state)
    if moves_first:
        await gateway.place("c2", 2)
    host = await gateway.add_host(tunneled=tunneled)
    if not moves_first:
        await gateway.place("c2", 2)
    await gateway.check_until(lambda: host.owner_of("shop") == "c2")
    gateway.plane.register(before_the_move, tuple, ["shop"])
    await gateway.plane.wait_applied()
    assert (await gateway.send("POST")).source == "owner_mismatch"
    assert not host.requests
    assert gateway.counters.misdirected_writes == 1
    assert (await gateway.send("GET")).status == 200
    assert (await gateway.send("POST", app_id="blog")).status == 200


@BOTH_KINDS
async def test_a_new_owner_accepts_writes_before_its_next_notice(
    gateway: WiredGateway, tunneled: bool
) -> None:
    await gateway.place("c2", 2)
    host = await gateway.add_host(tunneled=tunneled)
    await until(lambda: host.owner_of("shop") == "c2")
    with patch.object(WriteGuard, "learn"):
        await gateway.place("c1", 4)
        forged = {"X-Smartgw-Placement": "epoch=9; owner=c2"}
        assert (await gateway.send("POST", headers=forged)).status == 200


@pytest.mark.parametrize("has_quorum", [True, False])
async def test_only_a_gateway_with_a_quorum_corrects_a_guard_that_refuses_writes(
    gateway: WiredGateway, has_quorum: bool
) -> None:
    host = await gateway.add_host()
    host.guard.learn("generation=999, shop; epoch=2; owner=c2")
    confirm = gateway.context.store.sync_with_quorum
    confirm.side_effect = None if has_quorum else StateUnavailable("no quorum")
    assert (await gateway.send("POST")).source == "owner_mismatch"
    await gateway.check_until(lambda: confirm.await_count)
    notice = parse_notice(gateway.hosts.notice_for(host.host_id))
    assert notice is not None
    assert (notice.confirmed_age is not None) == has_quorum


async def test_a_tunnel_from_another_machine_needs_tls(tmp_path: Path) -> None:
    async with wired_gateways(tmp_path, "c1", proxy={"trusted_proxies": ["127.0.0.0/8"]}) as (
        gateway,
    ):
        for client, scheme, is_greeted in (
            ("127.0.0.1", "http", True),
            ("192.0.2.1", "http", False),
            ("192.0.2.1", "https", True),
        ):
            headers = {"X-Forwarded-For": client, "X-Forwarded-Proto": scheme}
            async with gateway.client.get(gateway.url + TUNNEL_PATH, headers=headers) as response:
                assert response.ok == is_greeted, (client, scheme)
