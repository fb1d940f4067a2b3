"""Tests how a gateway admits tunnel hosts, without real connections."""

import asyncio
import json
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw.control.context import Context
from smartgw.control.extensions import Extensions
from smartgw.control.health.heartbeat import GatewayReport
from smartgw.features.apps.access_config import read_access_config
from smartgw.features.apps.records import App, register
from smartgw.features.hosts.cache import DiscoveryState
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.known_hosts import pool_settings
from smartgw.features.hosts.records import HostDrain
from smartgw.features.hosts.registry.records import HostRecord
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.features.hosts.tokens import EnrollmentToken, digest_of
from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw.features.hosts.tunnels import enrollments, handshakes, service
from smartgw.features.hosts.tunnels.admission import TunnelTrust, authorize_handshake
from smartgw.features.hosts.tunnels.joining import HostClaim, HostVerifier, app_url
from smartgw.features.hosts.tunnels.service import HostTunnels
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.tunnels import (
    RECONNECT_SECONDS,
    AdmittedTunnel,
    EndedTunnel,
    HandshakeNonce,
    HandshakeRequest,
    RefusedTunnel,
)
from smartgw.settings.gateway import Settings
from smartgw.state.config_state import ConfigState
from smartgw.telemetry.labels import TunnelEnd
from smartgw.telemetry.readiness import Phase
from smartgw_hosts.ownership.clusters import parse
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import Description, Message, MessageKind
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tunnel.handshake import (
    Greeting,
    HandshakeReason,
    HandshakeRefused,
    encode_handshake,
    read_handshake,
)
from tests.support.api.fakes import FakeDrain
from tests.support.api.stores import MemoryStore
from tests.support.gateways.gateway import identity_of
from tests.support.state.state_stores import until

CLUSTER, HOST, REPLICA_ID = "eu-1", "gpu-7", "0123456789abcdef"
GREETING = Greeting(CLUSTER, REPLICA_ID, "A" * 43)


class Gateway:
    """The parts of a gateway that tunnel admission depends on."""

    def __init__(self, folder: Path) -> None:
        values = {"cluster": CLUSTER, "base_domains": ["a.test"], "host_networks": ["127.0.0.0/8"]}
        parts = {"state": {"dir": str(folder)}}
        self.settings = Settings.model_validate({**values, **parts})
        self.shared = Mock(known=True)
        self.view = ClusterView(Mode.NONE, CLUSTER)
        self.store = MemoryStore()
        self.drain = FakeDrain()
        self.data_plane = Mock(replica_ids=[REPLICA_ID])
        self.siblings: list[GatewayReport] = []
        self.silent_siblings: list[GatewayReport] = []
        reports = Mock(
            tunnel_targets=lambda *_: self.siblings,
            gateways=lambda _: [*self.siblings, *self.silent_siblings],
        )
        self.heartbeat = Mock(reports=reports, nats=None)
        relay = Mock(running_gateways=lambda _: [], query_all=AsyncMock(return_value={}))
        self.api = Mock(relay=relay)
        self.health = Mock(mode="live")
        registrar = Mock(refusal=Mock(return_value=None))
        self.clusters = Mock(directory_age=lambda: None)
        self.extensions = Extensions()
        self.audit = Mock()
        self.broken = False
        self.discovery = DiscoveryState(self.settings, pool_settings(self.settings))
        hosts = TunneledHosts(RECONNECT_SECONDS, self.settings.discovery.unhealthy_ttl)
        self.trust = EnrollmentRegistry(CLUSTER)
        self.tunnels = HostTunnels(
            cast(Context, self),
            self.discovery,
            self.trust,
            hosts,
            registrar,
            self.dialed,
            serving=lambda _app: (),
        )
        self.store.on_write.append(self.apply_state)

    def apply_state(self) -> None:
        """Trust the stored enrollments, as a real gateway does before a write returns."""
        before = {entry.host_id for entry in self.trust.current}
        self.tunnels.apply_state(self.state, self.state.full_diff())
        enrolled = self.trust.current
        removed = before - {entry.host_id for entry in enrolled}
        self.discovery.pool.enroll(enrolled, time.monotonic(), time.time(), removed=removed)

    @property
    def state(self) -> ConfigState:
        return self.store.state

    def dialed(self, updates: Sequence[HostRecord], removed: Sequence[str]) -> None:
        """Ignore routing updates."""
        if self.broken:
            raise RuntimeError("an error of the gateway")

    async def open(
        self,
        key: str = HOST,
        token: str | None = None,
        number: int = 1,
        *,
        host_id: str = HOST,
        app_id: str = "shop",
        boot: int = 1,
        capacity: int = 1_000,
        check_in: bool = False,
        nats_user: str | None = None,
        address: str = "http://127.0.0.1:8080",
        local: bool = True,
        leave: bool = False,
        standby: bool = False,
    ) -> AdmittedTunnel | bytes | HandshakeReason:
        """Evaluate a handshake from the host with the given key."""
        identity = identity_of(key)
        description = Description(address, (app_id,), identity.public_key, 100, "", "")
        announcement = Message(MessageKind.ANNOUNCE, host_id, boot, 1, 0, description)
        data = encode_handshake(announcement, GREETING, identity, token)
        handshake = replace(
            read_handshake(data, len(data)), nats_user=nats_user, leave=leave, standby=standby
        )
        nonce = HandshakeNonce(GREETING.nonce, time.monotonic())
        admission = self.tunnels.admission
        answer = await (admission.check_in if check_in else admission.authorize)(
            HandshakeRequest(
                REPLICA_ID, number, handshake, nonce, "127.0.0.1", local=local, capacity=capacity
            )
        )
        return answer.fault if isinstance(answer, RefusedTunnel) else answer


def with_enrolled_hosts(folder: Path, *others: str) -> Gateway:
    """Return a gateway that trusts the default key for `HOST` and for `others`."""
    gateway = Gateway(folder)
    key = identity_of(HOST).public_key
    enrolled = [Enrollment(host_id, key, CLUSTER, ("*",)) for host_id in (HOST, *others)]
    gateway.discovery.pool.enroll(enrolled, time.monotonic(), time.time())
    return gateway


@pytest.mark.parametrize("check_in", [False, True])
async def test_a_name_is_wrong_only_once_the_state_is_known(tmp_path: Path, check_in: bool) -> None:
    """A host that starts before its gateway has loaded the shared settings must keep trying."""
    gateway = with_enrolled_hosts(tmp_path)
    address = "https://api.example.com:443"
    gateway.shared.known = False
    assert await gateway.open(address=address, check_in=check_in) is HandshakeReason.NOT_READY
    gateway.shared.known = True
    assert await gateway.open(address=address, check_in=check_in) is HandshakeReason.WRONG_ADDRESS
    await gateway.tunnels.stop()


async def test_a_check_in_needs_an_enrollment(tmp_path: Path) -> None:
    """Otherwise anybody who reaches the listener would get access to NATS."""
    gateway = Gateway(tmp_path)
    assert await gateway.open(check_in=True) is HandshakeReason.NOT_ENROLLED
    await gateway.tunnels.stop()


@pytest.mark.parametrize(("token_id", "allowed"), [("join-1", True), ("app-4f1c9a0b2d3e", False)])
async def test_an_apps_join_token_gives_no_access_to_nats(
    tmp_path: Path, token_id: str, allowed: bool
) -> None:
    """On NATS, a tenant's host could announce any address for the gateways to dial."""
    gateway = Gateway(tmp_path)
    access = gateway.extensions.host_access = Mock(gateway_urls=lambda _: ())
    access.issue_credentials = AsyncMock(return_value=None)
    token = EnrollmentToken(
        token_id,
        digest_of("s"),
        ("shop",),
        1,
        1 << 34,
        cluster=CLUSTER,
        role="host" if allowed else "app",
    )
    await gateway.store.write(token.enroll(HOST, identity_of(HOST).public_key))
    for presented in (None, f"{token_id}.s"):
        answer = await gateway.open(token=presented, check_in=True, nats_user="user")
        assert (answer is not HandshakeReason.NO_CREDENTIALS) == allowed
    assert access.issue_credentials.called == allowed
    await gateway.tunnels.stop()


async def test_failed_check_ins_are_rate_limited(tmp_path: Path) -> None:
    """Check-ins and tunnels share one limit on guessing tokens."""
    gateway = Gateway(tmp_path)
    for _ in range(10):
        assert await gateway.open(token="a.guess", check_in=True) is HandshakeReason.NOT_ENROLLED
    assert await gateway.open(token="a.guess") is HandshakeReason.TOO_MANY


async def test_a_check_in_keeps_an_ephemeral_enrollment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host on NATS has no tunnel, but is not idle."""
    clock = Mock(monotonic=Mock(return_value=time.monotonic()), time=time.time)
    monkeypatch.setattr(enrollments, "time", clock)
    gateway = Gateway(tmp_path)
    token = EnrollmentToken("join-1", digest_of("s"), ("shop",), 1, time.time() + 60, "", CLUSTER)
    await gateway.store.write(replace(token, ephemeral=True))
    gateway.apply_state()
    assert isinstance(await gateway.open(token="join-1.s", check_in=True), bytes)
    gateway.apply_state()
    monkeypatch.setattr(enrollments, "EPHEMERAL_SECONDS", 1.0)
    assert gateway.tunnels.tokens.idle() == []
    clock.monotonic.return_value += 2
    assert gateway.tunnels.tokens.idle() == [HOST]
    assert isinstance(await gateway.open(check_in=True), bytes)
    assert gateway.tunnels.tokens.idle() == []
    await gateway.tunnels.stop()


async def test_internal_error_gets_a_response(tmp_path: Path) -> None:
    """An internal error gets a response, so the host can retry instead of waiting."""
    gateway = with_enrolled_hosts(tmp_path)
    gateway.broken = True
    assert await gateway.open() is HandshakeReason.NOT_READY
    assert gateway.tunnels.hosts.connected_count == 0
    gateway.broken = False
    assert isinstance(await gateway.open(), AdmittedTunnel)
    await gateway.tunnels.stop()


async def test_a_gateway_waits_for_as_many_hosts_as_before_a_restart(tmp_path: Path) -> None:
    """Readiness waits for the previous host count, ignoring hosts lost to draining."""
    before = with_enrolled_hosts(tmp_path)
    before.discovery.start(lambda: True)
    assert isinstance(await before.open(), AdmittedTunnel)
    before.drain.phase = Phase.DRAINING
    before.tunnels.on_tunnel_closed(EndedTunnel(REPLICA_ID, 1, TunnelEnd.DRAINED))
    await before.tunnels.stop()
    await before.discovery.stop()
    after = with_enrolled_hosts(tmp_path)
    await after.discovery.load(CachingResolver())
    assert after.tunnels.readiness.wait_reasons() == ("tunnels: 0 of 1 hosts have connected",)
    assert isinstance(await after.open(), AdmittedTunnel)
    assert after.tunnels.readiness.wait_reasons() == ()
    await after.tunnels.stop()
    await after.discovery.stop()


async def test_unconfirmed_client_learns_nothing_about_a_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unconfirmed ID is always reported as not enrolled."""

    async def answer(self: HostVerifier, claim: HostClaim) -> tuple[str, tuple[str, ...]] | None:
        is_approved = claim == HostClaim(HOST, identity_of(HOST).public_key, "voucher")
        return ("default", ("shop",)) if is_approved else None

    monkeypatch.setattr(HostVerifier, "_fetch_approval", answer)
    gateway = Gateway(tmp_path)
    tunnels = gateway.settings.section(TunnelsConfig).model_copy(
        update={"verifier_url": "https://platform.test/"}
    )
    gateway.settings = gateway.settings.model_copy(update={"tunnels": tunnels})
    assert isinstance(await gateway.open(token="voucher", boot=2), AdmittedTunnel)
    assert await gateway.open(token="voucher") is HandshakeReason.SUPERSEDED_BOOT
    # A token cannot claim the ID either.
    token = EnrollmentToken("join-1", digest_of("a"), ("*",), 1, time.time() + 600, "", CLUSTER)
    await gateway.store.write(token, 0)
    gateway.apply_state()
    assert await gateway.open("another", "join-1.a") is HandshakeReason.NOT_ENROLLED
    assert await gateway.open("another") is HandshakeReason.NOT_ENROLLED
    # Naming the ID does not exempt a stranger from the limit on failures.
    assert HandshakeReason.TOO_MANY in [await gateway.open("another") for _ in range(10)]
    await gateway.tunnels.stop()


async def test_an_ephemeral_enrollment_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An ephemeral enrollment expires after its last tunnel, freeing a token use."""
    monkeypatch.setattr(enrollments, "EPHEMERAL_SECONDS", 0.0)
    monkeypatch.setattr(service, "REPORT_SECONDS", 0.0)
    monkeypatch.setattr(service, "POLL_INTERVAL", 0.01)
    gateway = Gateway(tmp_path)
    expires_at = time.time() + 60
    token = EnrollmentToken("join-1", digest_of("secret"), ("shop",), 1, expires_at, "", CLUSTER)
    token = replace(token, ephemeral=True)
    await gateway.store.write(token)
    gateway.apply_state()
    assert isinstance(await gateway.open(token="join-1.secret"), AdmittedTunnel)

    unrelated = {HostDrain(CLUSTER, "other"), HostDrain("us-1", HOST)}
    for drain in (HostDrain(CLUSTER, HOST), HostDrain(CLUSTER, f"{HOST}.web"), *unrelated):
        await gateway.store.write(drain)

    def hosts() -> list[str]:
        gateway.apply_state()
        (found,) = gateway.store.state.all_of(EnrollmentToken)
        return [host_id for host_id, _ in found.hosts]

    facts = {"gateway": "g2", "cluster": CLUSTER, "version": "1", "revision": None, "mode": "live"}
    sibling = GatewayReport.model_validate({**facts, "leaving": False, "problems": ()})
    gateway.siblings = [sibling]
    assert hosts() == [HOST]
    gateway.tunnels.on_tunnel_closed(EndedTunnel(REPLICA_ID, 1, TunnelEnd.LOST))
    await until(lambda: HOST in gateway.tunnels.tokens.idle())
    assert hosts() == [HOST], "another gateway may have its tunnels"
    gateway.siblings = []
    gateway.silent_siblings = [sibling]
    await asyncio.sleep(0.1)
    assert hosts() == [HOST], "so may one that is silent"
    gateway.silent_siblings = []
    gateway.siblings = [sibling.model_copy(update={"idle": (HOST,)})]
    await until(lambda: not hosts())
    assert set(gateway.state.all_of(HostDrain)) == unrelated
    assert isinstance(await gateway.open("another", "join-1.secret"), AdmittedTunnel)
    assert await gateway.open("b", "join-1.secret", host_id="b") is HandshakeReason.OVERLOADED
    await gateway.tunnels.stop()


async def test_one_host_cannot_exhaust_descriptors(tmp_path: Path) -> None:
    """Tunnels are exempt from per-address limits, so hosts have their own."""
    gateway = with_enrolled_hosts(tmp_path)
    answers = [await gateway.open(number=number) for number in range(66)]
    assert answers.count(HandshakeReason.OVERLOADED) == 2
    gateway.tunnels.on_tunnel_closed(EndedTunnel(REPLICA_ID, 1, TunnelEnd.LOST))
    assert isinstance(await gateway.open(), AdmittedTunnel)
    await gateway.tunnels.stop()


async def test_one_tenants_hosts_leave_connections_for_others(tmp_path: Path) -> None:
    """Tunnels count as upstream connections, whichever apps a tenant spreads them over."""
    gateway = Gateway(tmp_path)
    tenants = {"a1": "acme", "a2": "acme", "a3": "acme", "b1": "other"}
    key = identity_of(HOST).public_key
    for app_id, tenant in tenants.items():
        await gateway.store.write(register(app_id=app_id, tenant=tenant))
    enrolled = [Enrollment(app_id, key, CLUSTER, (app_id,)) for app_id in tenants]
    gateway.discovery.pool.enroll(enrolled, time.monotonic(), time.time())

    async def admitted(app_id: str, number: int) -> bool:
        answer = await gateway.open(number=number, host_id=app_id, app_id=app_id, capacity=20)
        assert isinstance(answer, AdmittedTunnel) or answer is HandshakeReason.OVERLOADED
        return isinstance(answer, AdmittedTunnel)

    assert sum([await admitted(f"a{number % 3 + 1}", number) for number in range(30)]) == 10
    gateway.tunnels.on_tunnel_closed(EndedTunnel(REPLICA_ID, 0, TunnelEnd.LOST))
    assert await admitted("a1", 30)
    assert await admitted("b1", 31)
    assert not await admitted("a1", 32)
    gateway.tunnels.on_worker_exited(REPLICA_ID)
    assert await admitted("a1", 33)
    await gateway.tunnels.stop()


async def test_host_reconnects_are_rate_limited(tmp_path: Path) -> None:
    """Host reconnects are rate limited, because each one updates every routing table."""
    gateway = with_enrolled_hosts(tmp_path, "neighbor")
    for number in range(120):
        assert isinstance(await gateway.open(number=number), AdmittedTunnel)
        gateway.tunnels.on_tunnel_closed(EndedTunnel(REPLICA_ID, number, TunnelEnd.LOST))
    assert await gateway.open() is HandshakeReason.TOO_MANY
    assert isinstance(await gateway.open(host_id="neighbor"), AdmittedTunnel)
    await gateway.tunnels.stop()


async def with_token(folder: Path, *, uses: int, ephemeral: bool = False) -> Gateway:
    """Return a gateway that accepts the token `join-1.secret` for all apps."""
    gateway = Gateway(folder)
    token = EnrollmentToken(
        token_id="join-1",
        digest=digest_of("secret"),
        apps=("shop", "*"),
        uses=uses,
        expires=time.time() + 600,
        cluster=CLUSTER,
        ephemeral=ephemeral,
    )
    await gateway.store.write(token)
    gateway.apply_state()
    return gateway


async def join(
    gateway: Gateway, name: str, app_id: str = "shop"
) -> AdmittedTunnel | bytes | HandshakeReason:
    return await gateway.open(name, "join-1.secret", hash(name), host_id=name, app_id=app_id)


async def test_replacing_a_host_needs_its_token_and_every_gateway(tmp_path: Path) -> None:
    gateway = await with_token(tmp_path, uses=1, ephemeral=True)
    (token,) = gateway.state.all_of(EnrollmentToken)
    await gateway.store.write(replace(token, token_id="join-2"))
    assert isinstance(await gateway.open(token="join-1.secret"), AdmittedTunnel)
    gateway.tunnels.on_tunnel_closed(EndedTunnel(REPLICA_ID, 1, TunnelEnd.LOST))
    for other_token in (None, "join-1.guess", "join-2.secret"):
        assert await gateway.open("new", other_token) is HandshakeReason.NOT_ENROLLED
    relay = gateway.api.relay
    relay.running_gateways = lambda _: ["eu-1/g2"]
    assert await gateway.open("new", "join-1.secret") is HandshakeReason.STATE_UNAVAILABLE
    predecessor = f"{HOST} {identity_of(HOST).public_key.key_id}"
    relay.query_all.return_value = {"eu-1/g2": {predecessor: True}}
    assert await gateway.open("new", "join-1.secret") is HandshakeReason.OVERLOADED
    relay.query_all.return_value = {"eu-1/g2": {predecessor: False}}
    assert isinstance(await gateway.open("new", "join-1.secret"), AdmittedTunnel)
    await gateway.tunnels.stop()


@pytest.mark.parametrize(
    ("has_left", "silent_seconds", "counts", "is_replaced"),
    [
        pytest.param(True, 0, (0, 0), True, id="finished"),
        pytest.param(True, 0, (1, 0), False, id="finishing"),
        pytest.param(True, 0, None, False, id="silent worker"),
        pytest.param(True, 61, (1, 0), True, id="never finishes"),
        pytest.param(False, 0, (0, 0), False, id="unready"),
        pytest.param(False, 16, (0, 0), True, id="crashed while unready"),
    ],
)
async def test_replacing_a_direct_host(
    tmp_path: Path,
    has_left: bool,
    silent_seconds: int,
    counts: tuple[int, int] | None,
    is_replaced: bool,
) -> None:
    gateway = await with_token(tmp_path, uses=1, ephemeral=True)
    identity = identity_of(HOST)
    (token,) = gateway.state.all_of(EnrollmentToken)
    await gateway.store.write(token.enroll(HOST, identity.public_key))
    gateway.data_plane.call_all = AsyncMock(return_value=[(0, 0), counts])
    unready = Description(
        "http://127.0.0.1:8080", ("shop",), identity.public_key, 100, "", "", ready=False
    )
    wall_ms = int((time.time() - silent_seconds) * 1000)
    sent = [Message(MessageKind.ANNOUNCE, HOST, 1, 1, wall_ms, unready)]
    if has_left:
        sent.append(Message(MessageKind.LEAVE, HOST, 1, 2, wall_ms, None))
    pool = gateway.discovery.pool
    for message in sent:
        signed = messages.decode(*messages.encode(message, CLUSTER, identity), cluster=CLUSTER)
        pool.receive(signed, time.monotonic() - silent_seconds, wall_ms)
    assert not any(pool.counters.values())
    assert isinstance(await join(gateway, "new"), AdmittedTunnel) == is_replaced
    await gateway.tunnels.stop()


async def test_concurrent_joins_at_two_gateways_use_a_token_exactly(tmp_path: Path) -> None:
    """Write conflicts cause no rejections, and a host's second tunnel is not a second use."""
    first = await with_token(tmp_path / "a", uses=100)
    second = Gateway(tmp_path / "b")
    second.store = first.store
    first.store.on_write.append(second.apply_state)
    second.apply_state()
    names = [f"h{number}" for number in range(104)]
    answers = await asyncio.gather(
        *(join(target, name) for name in names for target in (first, second))
    )
    assert sum(isinstance(answer, AdmittedTunnel) for answer in answers) == 200
    assert answers.count(HandshakeReason.TOKEN_OVER) == 8
    (token,) = first.store.state.all_of(EnrollmentToken)
    assert len(token.hosts) == 100
    assert first.store.writes < 10
    await first.tunnels.stop()
    await second.tunnels.stop()


async def test_two_keys_cannot_join_with_one_host_id(tmp_path: Path) -> None:
    """A token never rebinds an ID to another key, even within one batch."""
    gateway = await with_token(tmp_path, uses=5)
    answers = await asyncio.gather(
        join(gateway, "other"), *(gateway.open(key, "join-1.secret") for key in "ab")
    )
    assert isinstance(answers[1], AdmittedTunnel)
    assert answers[2] is HandshakeReason.NOT_ENROLLED
    await gateway.tunnels.stop()


async def test_only_wrong_tokens_count_against_an_address(tmp_path: Path) -> None:
    """An unavailable state store does not count against the host."""
    gateway = await with_token(tmp_path, uses=1)
    gateway.store.unavailable = True
    for _ in range(70):
        assert await join(gateway, "h1") is HandshakeReason.STATE_UNAVAILABLE
    gateway.store.unavailable = False
    for _ in range(9):
        await gateway.open(token="join-1.guess")
    assert isinstance(await join(gateway, "h1"), AdmittedTunnel), "this resets the count"
    guesses = [await gateway.open(token="join-1.guess") for _ in range(11)]
    assert guesses == [HandshakeReason.NOT_ENROLLED] * 10 + [HandshakeReason.TOO_MANY]
    assert isinstance(await join(gateway, "h1"), AdmittedTunnel)
    await gateway.tunnels.stop()


async def test_an_internal_app_has_no_url(tmp_path: Path) -> None:
    """An internal app has no URL, because the host would print one that returns 404."""
    gateway = await with_token(tmp_path, uses=1)
    models = {"qwen": [{"id": "gpu", "app": "gpu", "weight": 1}]}
    catalog = read_access_config({"protocol": "llm", "catalog": {"models": models}})
    await gateway.store.write(App("acme", access=catalog))
    await gateway.store.write(App("private", access=AppAccessConfig(internal=True)))
    desired = gateway.store.state
    assert app_url("acme", desired, gateway.settings) == "http://acme.a.test:8080/"
    assert app_url("gpu", desired, gateway.settings) == ""
    assert app_url("private", desired, gateway.settings) == ""
    await gateway.tunnels.stop()


async def test_offline_hosts_are_a_problem_only_during_a_key_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Offline hosts are a problem only during a key rotation, which may lock them out."""
    monkeypatch.setattr("smartgw.features.hosts.tunnels.readiness.START_SECONDS", 0.0)
    old, new = (identity_of(name).public_key for name in ("old", "new"))
    gateway = with_enrolled_hosts(tmp_path)
    gateway.tunnels.keys.own_key = old
    gateway.tunnels.readiness.start()
    assert isinstance(await gateway.open(), AdmittedTunnel)
    gateway.tunnels.on_tunnel_closed(EndedTunnel(REPLICA_ID, 1, TunnelEnd.LOST))
    at_risk = f"these hosts have not confirmed both keys: {HOST}"
    for keys, expected in (([old.text], []), ([old.text, new.text], [at_risk])):
        own_cluster = {
            "id": CLUSTER,
            "gateways": ["https://gw.test:8443"],
            "keys": keys,
            "state": "active",
        }
        directory = parse(json.dumps({"clusters": [own_cluster]}).encode(), strict=True)
        gateway.view = ClusterView(Mode.FRESH, CLUSTER, directory)
        assert [finding.facts["why"] for finding in gateway.tunnels.findings()] == expected
    await gateway.tunnels.stop()


# ---- the decision itself ----

NOW = 1_000.0
TOKEN = EnrollmentToken("join-1", digest_of("secret"), ("shop",), uses=1, expires=2 * NOW)
ENROLLED = Enrollment(HOST, identity_of(HOST).public_key, CLUSTER, ("shop",))
TRUST = TunnelTrust(CLUSTER, frozenset({"127.0.0.1"}), {}, {"join-1": TOKEN}, can_store=True)


def decide(trust: TunnelTrust, token: str | None = "join-1.secret") -> HandshakeReason | str:
    """Return why a handshake is refused, or how its host is admitted."""
    identity = identity_of(HOST)
    description = Description("http://127.0.0.1:8080", ("shop",), identity.public_key, 100, "", "")
    announcement = Message(MessageKind.ANNOUNCE, HOST, 1, 1, 0, description)
    data = encode_handshake(announcement, GREETING, identity, token)
    handshake = read_handshake(data, len(data))
    try:
        tunnel = authorize_handshake(handshake, HandshakeNonce(GREETING.nonce, 0), trust, 0, NOW)
    except HandshakeRefused as refused:
        return refused.reason
    assert tunnel.handshake is handshake
    return "unconfirmed" if tunnel.unconfirmed else "joins" if tunnel.token else "enrolled"


@pytest.mark.parametrize(
    ("enrollment", "expected"),
    [
        (replace(ENROLLED, expires=NOW + 1), "enrolled"),
        (replace(ENROLLED, expires=NOW), HandshakeReason.EXPIRED_ENROLLMENT),
        (replace(ENROLLED, cluster="other"), "joins"),
    ],
)
def test_an_enrollment_counts_only_in_its_cluster_and_until_it_expires(
    enrollment: Enrollment, expected: str
) -> None:
    assert decide(replace(TRUST, enrollments={HOST: enrollment})) == expected


def test_a_gateway_without_its_enrollments_is_not_ready() -> None:
    assert decide(replace(TRUST, enrollments=None)) is HandshakeReason.NOT_READY


@pytest.mark.parametrize(
    ("token", "expected"),
    [
        ("join-1.secret", "joins"),
        ("join-1.wrong", HandshakeReason.NOT_ENROLLED),
        ("join-1.wrong.secret", HandshakeReason.NOT_ENROLLED),
        ("of-the.platform", "unconfirmed"),
    ],
)
def test_the_verifier_is_never_asked_about_a_join_token(token: str, expected: str) -> None:
    assert decide(replace(TRUST, verifier=True), token) == expected


@pytest.mark.parametrize(
    ("token_apps", "token_policy", "enrollment", "expected"),
    [
        (("*",), "sso", None, "joins"),
        (("*",), "sso", replace(ENROLLED, apps=("*",)), HandshakeReason.OTHER_POLICY),
        (("*",), "sso", ENROLLED, HandshakeReason.OTHER_POLICY),
        (("*",), "sso", replace(ENROLLED, policy="sso"), "enrolled"),
        (("*",), "", replace(ENROLLED, policy="sso"), "enrolled"),
        (("shop",), "sso", ENROLLED, "enrolled"),
    ],
)
def test_an_earlier_enrollment_cannot_hide_the_policy_of_a_token(
    token_apps: tuple[str, ...], token_policy: str, enrollment: Enrollment | None, expected: str
) -> None:
    tokens = {"join-1": replace(TOKEN, apps=token_apps, policy=token_policy)}
    enrolled = {} if enrollment is None else {HOST: enrollment}
    assert decide(replace(TRUST, tokens=tokens, enrollments=enrolled)) == expected


def test_a_revoked_host_cannot_use_its_token_again() -> None:
    token = replace(TOKEN, uses=5, revoked=(ENROLLED.key.key_id,))
    assert decide(replace(TRUST, tokens={"join-1": token})) is HandshakeReason.NOT_ENROLLED


def host_token(**fields: object) -> EnrollmentToken:
    token = EnrollmentToken("join-1", digest_of("secret"), ("shop",), 2, 2e9, cluster=CLUSTER)
    return replace(token, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize("kind", [{}, {"check_in": True}, {"check_in": True, "standby": True}])
@pytest.mark.parametrize(
    ("token", "handshake", "expected"),
    [
        (host_token(), {}, None),
        (host_token(), {"local": False}, HandshakeReason.WRONG_ADDRESS),
        (host_token(), {"app_id": "blog"}, HandshakeReason.APP_REFUSED),
        (host_token(), {"token": "join-1.wrong"}, HandshakeReason.NOT_ENROLLED),
        (host_token(prefix="web-"), {}, HandshakeReason.NOT_ENROLLED),
        (host_token(cluster="us-1"), {}, HandshakeReason.NOT_ENROLLED),
        (host_token(role="gateway"), {}, HandshakeReason.NOT_ENROLLED),
        (host_token(suspended_for="acme"), {}, HandshakeReason.NOT_ENROLLED),
        (host_token(expires=1.7e9), {}, HandshakeReason.TOKEN_OVER),
    ],
)
async def test_every_kind_of_handshake_checks_the_token(
    tmp_path: Path,
    kind: dict[str, Any],
    token: EnrollmentToken,
    handshake: dict[str, Any],
    expected: HandshakeReason | None,
) -> None:
    gateway = Gateway(tmp_path)
    await gateway.store.write(token)
    answer = await gateway.open(**({"token": "join-1.secret"} | kind | handshake))
    assert (answer if isinstance(answer, HandshakeReason) else None) is expected
    assert [entry.host_id for entry in gateway.trust.current] == ([] if expected else [HOST])
    await gateway.tunnels.stop()


async def test_only_a_host_itself_can_leave_and_it_cannot_return(tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    await gateway.store.write(host_token())
    assert isinstance(await gateway.open(token="join-1.secret", check_in=True), bytes)
    assert await gateway.open("thief", check_in=True, leave=True) is HandshakeReason.NOT_ENROLLED
    assert gateway.trust.current
    assert isinstance(await gateway.open(check_in=True, leave=True), bytes)
    assert await gateway.open(token="join-1.secret") is HandshakeReason.NOT_ENROLLED
    await gateway.tunnels.stop()


@pytest.mark.parametrize("has_successor", [False, True])
async def test_a_tunnel_is_refused_if_its_enrollment_ends_during_the_handshake(
    tmp_path: Path, has_successor: bool
) -> None:
    gateway = Gateway(tmp_path)
    await gateway.store.write(host_token())
    successor = Enrollment(HOST, identity_of("successor").public_key, CLUSTER, ("shop",))

    def undo_join() -> None:
        added, removed = ([successor], []) if has_successor else ([], [HOST])
        gateway.discovery.pool.enroll(added, time.monotonic(), time.time(), removed=removed)

    gateway.store.on_write.append(undo_join)
    assert isinstance(await gateway.open(token="join-1.secret"), HandshakeReason)
    assert not gateway.tunnels.hosts.boots
    await gateway.tunnels.stop()


async def test_a_host_may_dial_any_configured_name(tmp_path: Path) -> None:
    gateway = with_enrolled_hosts(tmp_path)
    tunnels = TunnelsConfig(server_names=("tunnels.test",))
    names = {"tunnels": tunnels, "hostnames": ("api.test",)}
    gateway.settings = gateway.settings.model_copy(update=names)
    for name in ("api.test", "tunnels.test", "other.test"):
        answer = await gateway.open(address=f"https://{name}:443", local=False, check_in=True)
        assert isinstance(answer, bytes) == (name != "other.test"), name
    await gateway.tunnels.stop()


async def test_replacements_are_rate_limited_per_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "_MAX_OPENS_PER_MINUTE", 1)
    gateway = Gateway(tmp_path)
    gateway.api.relay.running_gateways = lambda _: ["eu-1/g2"]
    for name in ("a", "b"):
        token = host_token(token_id=f"join-{name}", ephemeral=True)
        await gateway.store.write(token.enroll(name, identity_of(name).public_key))
    answers = [await gateway.open("new", f"join-{name}.secret", host_id=name) for name in "aab"]
    waits = HandshakeReason.STATE_UNAVAILABLE
    assert answers == [waits, HandshakeReason.TOO_MANY, waits]
    await gateway.tunnels.stop()
