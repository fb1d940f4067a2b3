"""A change touches only the hosts that it affects, and has the same result as a rebuild."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw import app
from smartgw.control.core import Core
from smartgw.control.health.heartbeat import UpstreamGroup
from smartgw.features.apps.records import register
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.records import token_key, unfilled_tokens
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw.features.hosts.tunnels.feature import TunnelsFeature
from smartgw.features.status.apps import groups
from smartgw.features.status.apps.groups import GroupList
from smartgw.state.kinds import key_of
from smartgw.transport.listeners import Listeners
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import Description, Message, MessageKind
from smartgw_hosts.tasks import cancel_and_wait
from smartgw_hosts.tunnel.handshake import TunnelHandshake
from tests.integration.app.test_lifecycle import settings_in
from tests.support.gateways.features import find_feature
from tests.support.gateways.gateway import identity_of
from tests.support.hosts.enrollments import StoredRecords
from tests.support.in_process.workers import TaskLauncher

KEY, OTHER_KEY = identity_of("one").public_key, identity_of("other").public_key
HOSTS = [f"h{number}" for number in range(300)]
FLEET = EnrollmentToken(
    "join-1", "0" * 64, ("shop",), 400, 1 << 34, "", "east", tuple((name, KEY) for name in HOSTS)
)


def handshake(host_id: str) -> TunnelHandshake:
    description = Description("https://gw.example", ("shop",), KEY, 100, "", "")
    claims = Message(MessageKind.ANNOUNCE, host_id, 1, 1, 0, description)
    return TunnelHandshake(claims, description, "east", "", None, 0, b"", b"")


def grant_of(host_id: str) -> Enrollment:
    return Enrollment(host_id, KEY, "east", ("shop",))


@asynccontextmanager
async def connected_fleet(folder: Path) -> AsyncIterator[tuple[HostsFeature, StoredRecords]]:
    """Yield the hosts of a gateway to which all of `FLEET` is connected, and its state."""
    core = Core(settings_in(folder), Mock(Listeners, dns=()), app.create_features, TaskLauncher())
    core.data_plane = Mock(replica_ids=[], wait_applied=AsyncMock())
    hosts = find_feature(core.features, HostsFeature)
    tunnels = find_feature(core.features, TunnelsFeature)
    await hosts.load()
    assert hosts.known.discovery is not None
    watcher = asyncio.create_task(hosts.trust.watch(hosts.known.discovery._enroll))
    await asyncio.sleep(0)
    records = StoredRecords(tunnels.apply)
    records.write(FLEET, register(app_id="shop"))
    hosts.known.with_served_apps = lambda host: host
    hosts.known.unsettled = frozenset()
    for number, host_id in enumerate(HOSTS):
        hosts.dialed.add_tunnel(("a", number), handshake(host_id), grant_of(host_id), 1.0)
    hosts.known.apply_tunneled(*hosts.dialed.changes())
    try:
        yield hosts, records
    finally:
        await cancel_and_wait(watcher)
        await hosts.tasks.close()


async def test_a_revocation_touches_one_host(tmp_path: Path) -> None:
    async with connected_fleet(tmp_path) as (hosts, records):
        await hosts.siblings.tick()
        changed = hosts.known.follow()
        evaluated = hosts.dialed._evaluate = Mock(wraps=hosts.dialed._evaluate)
        served = hosts.known.with_served_apps = Mock(side_effect=lambda host: host)

        hosts.dialed.tick(grant_of, 2.0)
        await hosts.siblings.tick()
        assert (evaluated.call_count, served.call_count) == (0, 0)

        records.write(FLEET.without_hosts(["h7"]))  # takes effect without a tick
        await hosts.siblings.tick()
        assert (evaluated.call_count, served.call_count) == (1, 1)
        taken = [host for _, host in hosts.known.take_changed(changed)]
        assert [host and (host.host_id, host.reason) for host in taken] == [("h7", "not_enrolled")]
        assert not changed


async def test_deleting_a_token_revokes_its_hosts_immediately(tmp_path: Path) -> None:
    async with connected_fleet(tmp_path) as (hosts, records):
        records.change({token_key(FLEET.token_id): None})
        assert {host.reason for host in hosts.dialed.records()} == {"not_enrolled"}


async def test_an_expired_enrollment_reaches_a_tunneled_host(tmp_path: Path) -> None:
    async with connected_fleet(tmp_path) as (hosts, records):
        pool, later = hosts.state.pool, time.monotonic() + 7_200
        records.write(replace(grant_of("h7"), expires=int(time.time()) + 3_600))
        hosts.dialed.tick(grant_of, 2.0)
        pool.tick(later, time.time() + 7_200)
        hosts.dialed.tick(lambda name: pool.grant(name, later, 0.0), later)
        assert [host.reason for host in hosts.dialed.changes()[0]] == ["expired_enrollment"]


def test_many_timeouts_are_applied_in_batches() -> None:
    hosts = TunneledHosts(reconnect_timeout=2.0, retention=300.0)
    for number, host_id in enumerate(HOSTS):
        hosts.add_tunnel(("a", number), handshake(host_id), grant_of(host_id), 1.0)
    hosts.remove_replica("a", 1.0)
    hosts.changes()
    for has_more in (True, True, False):
        assert hosts.tick(grant_of, 5.0, limit=100) == has_more
        assert len(hosts.changes()[0]) == 100


@pytest.mark.parametrize("seed", range(3))
def test_tunneled_hosts_equal_a_full_scan(seed: int) -> None:
    rng = random.Random(seed)
    incremental, scanned = both = TunneledHosts(2.0, 9.0), TunneledHosts(2.0, 9.0)
    names = HOSTS[:8]

    def reasons(hosts: TunneledHosts) -> dict[str, tuple[str, float]]:
        return {record.host_id: (record.reason, record.since) for record in hosts.records()}

    for step in range(400):
        now, host_id = 1.0 + step, rng.choice(names)
        tunnel, opens = (rng.choice("ab"), step), rng.random() < 0.25
        for hosts in both:
            if opens:
                hosts.add_tunnel(tunnel, handshake(host_id), grant_of(host_id), now)
            elif tunnels := hosts.tunnels(host_id):
                hosts.remove_tunnel(min(tunnels), "lost", now)
        for name in names:
            scanned.invalidate(name)
        for hosts in both:
            hosts.tick(grant_of, now)
        assert reasons(incremental) == reasons(scanned)
        pairs = {(replica, name) for name in names for replica, _ in incremental.tunnels(name)}
        counts = {replica: sum(other == replica for other, _ in pairs) for replica in "ab"}
        assert incremental.count_by_replica("ab") == counts


@pytest.mark.parametrize("seed", range(3))
def test_enrollments_equal_a_rebuild(seed: int) -> None:
    rng, names = random.Random(seed), HOSTS[:4]
    registry = EnrollmentRegistry("east")
    records = StoredRecords(registry.apply)
    for _ in range(150):
        key, cluster = rng.choice((KEY, OTHER_KEY)), rng.choice(("east", "east", "west"))
        apps = tuple(rng.sample(("shop", "blog", "*"), 2))
        token = replace(
            FLEET,
            token_id=f"join-{rng.randrange(3)}",
            cluster=cluster,
            apps=apps,
            uses=2,
            hosts=tuple((name, key) for name in rng.sample(names, rng.randrange(3))),
            ephemeral=rng.random() < 0.5,
        )
        record = rng.choice((token, Enrollment(rng.choice(names), key, cluster, apps)))
        records.change({key_of(record): record if rng.random() < 0.6 else None})
        state, rebuilt = records.state, EnrollmentRegistry("east")
        rebuilt.apply(state, state.full_diff())
        assert set(registry.current) == set(rebuilt.current)
        assert set(registry.enrolled_apps()) == set(rebuilt.enrolled_apps())
        assert (registry.tokens, registry.ephemeral) == (rebuilt.tokens, rebuilt.ephemeral)
        assert [*map(registry.token_of, names)] == [*map(rebuilt.token_of, names)]
        assert set(unfilled_tokens(state)) == {
            token for token in state.all_of(EnrollmentToken) if len(token.hosts) < 2
        }


def group_list(sources: dict[str, UpstreamGroup]) -> GroupList:
    result = GroupList()
    for source, group in sources.items():
        result.replace(source, group)
    return result


@pytest.mark.parametrize("seed", range(3))
def test_upstream_groups_equal_a_rebuild(seed: int) -> None:
    rng, conditions = random.Random(seed), ("healthy", "no_hosts")
    incremental = GroupList()
    sources: dict[str, UpstreamGroup] = {}
    for _ in range(200):
        source = rng.choice(HOSTS[:40])
        names = tuple(rng.sample(HOSTS, rng.randrange(12)))
        sources[source] = UpstreamGroup(rng.choice(conditions), names=names)
        if rng.random() < 0.2:
            del sources[source]
        incremental.replace(source, sources.get(source))
        assert incremental.groups == [
            UpstreamGroup(condition, names=chunk)
            for condition in conditions
            for chunk in groups._chunks(
                sorted({n for g in sources.values() if g.condition == condition for n in g.names})
            )
        ]
    assert incremental.digest == group_list(sources).digest != GroupList().digest


def test_a_new_app_changes_few_upstream_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    names = tuple(f"app-{number}" for number in range(3_000))
    listed = group_list({"h1": UpstreamGroup("healthy", names=names)})
    hashed = Mock(side_effect=groups._hash)
    monkeypatch.setattr(groups, "_hash", hashed)
    listed.replace("h2", UpstreamGroup("healthy", names=("app-1500x",)))
    assert 0 < hashed.call_count < 20
