"""How a gateway polls an agent and turns its inventory into hosts, without connections."""

import json
from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from smartgw.features.apps.labeled_paths import LabeledPath, write_paths
from smartgw.features.apps.records import App, RulesHead, app_key, rules_key
from smartgw.features.hosts.container_table import Tenancy
from smartgw.features.hosts.dialed import TunneledHosts, TunnelId
from smartgw.features.hosts.registry.grants import Grant
from smartgw.features.hosts.tunnels import inventories
from smartgw.features.hosts.tunnels.inventories import InventoryPoller
from smartgw.features.tenants.feature import StoredTenancy
from smartgw.routing.tunnels import PollCommand, PollResult
from smartgw.state.config_state import ConfigState
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import Description, Message, MessageKind, RejectionReason
from smartgw_hosts.tunnel.handshake import TunnelHandshake
from smartgw_hosts.tunnel.inventory import (
    MAX_CONTAINERS,
    ContainerEntry,
    ContainerProblem,
    InventoryMessage,
    Poll,
    encode_inventory,
    read_poll,
)
from tests.support.gateways.gateway import identity_of
from tests.support.state.state_stores import until

KEY = identity_of("node").public_key
GRANT = Enrollment("node", KEY, "eu-1", ("shop", "blog-*"))
SHOP = ContainerEntry("shop-1", "shop", "container shop-1", version="2", weight=7)
BLOG = ContainerEntry("blog-1", "blog-a", "container blog-1")
BANK = ContainerEntry("bank-1", "bank", "container bank-1")


class Table:
    """A gateway's tunnel hosts and its poller, with one connected agent."""

    def __init__(self, max_containers: int = 50_000) -> None:
        self.hosts = TunneledHosts(2.0, retention=300.0, max_containers=max_containers)
        self.polls: list[PollCommand] = []
        self.poller = InventoryPoller(self.hosts, self.polls.append, app_url=lambda *_: "")
        self.connect(("a", 1))

    def connect(
        self, tunnel: TunnelId, boot: int = 5, host_id: str = "node", *, agent: bool = True
    ) -> None:
        apps = () if agent else ("shop",)
        description = Description("https://gw.example", apps, KEY, 100, "", "", agent=agent)
        claims = Message(MessageKind.ANNOUNCE, host_id, boot, 1, 0, description)
        handshake = TunnelHandshake(claims, description, "eu-1", "", None, 0, b"", b"")
        self.hosts.add_tunnel(tunnel, handshake, GRANT, 0.0)

    def list(self, *entries: ContainerEntry, now: float = 0.0, agent_id: str = "node") -> None:
        self.hosts.agents[agent_id].set_inventory(5, InventoryMessage(1, entries), ())
        self.hosts.update_containers(agent_id, now)

    def tick(self, now: float, grant: Grant = GRANT) -> None:
        for agent_id in self.hosts.agents:
            self.hosts.invalidate(agent_id)
        self.hosts.tick(lambda *_: grant, now)

    def changes(self) -> dict[str, str]:
        """Return the reason of each changed container, or "removed"."""
        records, removed = self.hosts.changes()
        found = {host.host_id: host.reason for host in records} | dict.fromkeys(removed, "removed")
        return {host_id: reason for host_id, reason in found.items() if "." in host_id}

    def problems(self) -> dict[str, str]:
        return {problem.source: problem.message for _, problem in self.hosts.problems()}

    def report(self, tunnel: TunnelId, body: bytes | None = None, *, usable: bool = True) -> None:
        with self.poller.processing(PollResult("node", *tunnel, body, usable)):
            pass

    async def next_poll(self) -> tuple[TunnelId, Poll]:
        await until(lambda: bool(self.polls))
        command = self.polls.pop()
        assert not self.polls
        return (command.replica_id, command.number), read_poll(command.body)


@pytest.fixture
def table() -> Iterator[Table]:
    instance = Table()
    yield instance
    instance.poller.stop()


def test_only_allowed_containers_become_hosts(table: Table) -> None:
    table.list(SHOP, BANK, replace(BLOG, unready_reason="app_unhealthy"))
    assert table.changes() == {"node.shop-1": "verified", "node.blog-1": "app_unhealthy"}
    record = table.hosts.record("node.shop-1")
    assert record is not None
    assert (record.apps, record.version, record.weight, record.key) == (("shop",), "2", 7, KEY)
    assert "does not allow the app 'bank'" in table.problems()["container bank-1"]


def test_unchanged_containers_cause_no_routing_update(table: Table) -> None:
    table.list(SHOP)
    table.changes()
    table.list(SHOP, BLOG, now=1.0)
    table.connect(("b", 1))
    table.tick(2.0)
    assert table.changes() == {"node.blog-1": "verified"}


def test_an_unlisted_container_stays_known_so_that_its_requests_finish(table: Table) -> None:
    table.list(SHOP, BLOG)
    table.changes()
    table.list(now=10.0)
    assert table.changes() == {"node.shop-1": "left", "node.blog-1": "left"}
    table.list(BLOG, now=20.0)
    table.tick(309.0)
    assert table.changes() == {"node.blog-1": "verified"}
    table.tick(310.0)
    assert table.changes() == {"node.shop-1": "removed"}


def test_enrollment_changes_apply_to_listed_and_departed_containers(table: Table) -> None:
    table.list(SHOP, BLOG)
    table.list(SHOP, BANK)
    table.changes()
    table.tick(1.0, replace(GRANT, apps=("bank",)))
    assert table.changes() == {
        "node.bank-1": "verified",
        "node.shop-1": "removed",
        "node.blog-1": "removed",
    }
    table.tick(2.0, RejectionReason.NOT_ENROLLED)
    assert table.changes() == {"node.bank-1": "removed"}


def test_containers_follow_their_agent(table: Table) -> None:
    table.list(SHOP)
    table.changes()
    table.hosts.remove_tunnel(("a", 1), "lost", 10.0)
    table.tick(12.0)
    assert table.changes() == {"node.shop-1": "tunnels_lost"}
    table.connect(("a", 2), boot=6)
    assert table.changes() == {"node.shop-1": "verified"}
    table.connect(("a", 3), boot=7, agent=False)
    assert table.changes() == {"node.shop-1": "removed"}


def test_an_agent_leaves_room_for_other_agents() -> None:
    table = Table(max_containers=8)
    many = [replace(SHOP, name=f"shop-{number}") for number in range(8)]
    table.list(*many)
    assert len(table.changes()) == 4
    assert "discovery.max_hosts" in table.problems()["container shop-1"]
    table.connect(("a", 2), host_id="other")
    table.list(*many, agent_id="other")
    assert len(table.changes()) == 2
    table.list()
    table.tick(300.0)
    assert len(table.hosts.containers("other")) == 4


class TenantPerApp(Tenancy):
    def __init__(self, quota: int) -> None:
        self._quota = quota

    def tenant_of(self, app_id: str, granted: tuple[str, ...]) -> str:
        return app_id

    def max_containers(self, tenant: str) -> int:
        return self._quota


def shops(number: int, batch: int = 0) -> list[ContainerEntry]:
    return [replace(SHOP, name=f"c{batch}-{index}") for index in range(number)]


def test_more_agents_do_not_give_a_tenant_more_of_the_table() -> None:
    table = Table(max_containers=16)
    table.hosts.table.tenancy = TenantPerApp(quota=200)
    for number in range(6):
        table.connect(("b", number), host_id=f"agent{number}")
        table.list(*shops(16), agent_id=f"agent{number}")
    assert len(table.changes()) == 8
    table.list(*shops(16), BLOG, agent_id="agent0")
    assert table.changes() == {"agent0.blog-1": "verified"}


def test_containers_follow_their_app_to_another_tenant(table: Table) -> None:
    table.list(*shops(5))
    table.hosts.table.tenancy = TenantPerApp(quota=3)
    table.tick(1.0)
    assert table.hosts.table.active == {"shop": 3}
    table.tick(2.0, RejectionReason.KEY_CHANGED)
    assert not table.hosts.table.active


def test_a_tenant_at_its_quota_can_replace_containers_and_agents(table: Table) -> None:
    table.hosts.table.tenancy = TenantPerApp(quota=25)
    table.list(*shops(25))
    table.connect(("a", 2), host_id="other")
    table.list(*shops(25), agent_id="other")
    assert not table.hosts.containers("other")
    table.hosts.remove_tunnel(("a", 1), "lost", 0.0)
    table.tick(3.0)
    accepted = [len(table.hosts.containers("other"))]
    for batch in (1, 2, 3):
        table.list(*shops(25, batch), agent_id="other")
        accepted.append(len(table.hosts.containers("other")))
    assert accepted == [25, 25, 25, 0]  # the records of departed containers are limited too
    table.tick(301.0)
    assert len(table.hosts.containers("other")) == 25


def test_refused_containers_are_forgotten_until_there_is_room(table: Table) -> None:
    table.hosts.table.tenancy = TenantPerApp(quota=1)
    table.list(*shops(500))
    table.tick(1.0)
    agent = table.hosts.agents["node"]
    assert (len(agent.inventory.containers), agent.inventory.version) == (101, 1)
    table.hosts.table.tenancy = TenantPerApp(quota=500)
    table.tick(2.0)
    assert agent.inventory.version == 0


def test_a_tenants_agents_share_their_pauses(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    table.hosts.table.tenancy = TenantPerApp(quota=200)
    table.connect(("a", 2), host_id="other")
    table.tick(0.0, replace(GRANT, apps=("shop",)))
    pauses: dict[str, float] = {}
    monkeypatch.setattr(inventories, "time", SimpleNamespace(monotonic=count().__next__))
    monkeypatch.setattr(table.poller, "_pause", pauses.__setitem__)
    body = encode_inventory(InventoryMessage(1, (SHOP,)))
    for number, agent_id in enumerate(("node", "other"), start=1):
        with table.poller.processing(PollResult(agent_id, "a", number, body, True)):
            pass
    assert pauses["other"] > pauses["node"]


@pytest.mark.extended
def test_departed_containers_are_bounded(table: Table) -> None:
    for batch in range(3):
        table.list(*(replace(SHOP, name=f"c{batch}-{number}") for number in range(MAX_CONTAINERS)))
    assert len(table.hosts.records()) == 1 + 2 * MAX_CONTAINERS


def test_a_notice_is_due_for_new_apps_and_new_processes(table: Table) -> None:
    agent = table.hosts.agents["node"]
    for boot, entries, due in ((5, [SHOP], True), (5, [SHOP], False), (6, [SHOP], True)):
        agent.needs_notice = False
        agent.set_inventory(boot, InventoryMessage(1, tuple(entries)), ())
        table.hosts.update_containers("node", 0.0)
        assert agent.needs_notice is due


async def test_one_poll_is_open_and_carries_the_rejections(table: Table) -> None:
    table.connect(("b", 1))
    table.report(("a", 1))
    table.report(("b", 1))
    assert await table.next_poll() == (("a", 1), Poll(0))
    table.report(("a", 1), encode_inventory(InventoryMessage(3, (SHOP, BANK))))
    assert not table.polls, "the next poll follows a pause"
    tunnel, poll = await table.next_poll()
    assert (poll.version, [problem.source for problem in poll.rejected]) == (3, [BANK.source])
    table.poller.poll_all()
    assert not table.polls
    hostname = ContainerProblem(SHOP.source, "the hostname is taken")
    table.hosts.reject("node", [hostname])
    table.poller.poll_all()
    assert await table.next_poll() == (tunnel, Poll(3, (*poll.rejected, hostname)))


async def test_the_poll_moves_to_another_tunnel(table: Table) -> None:
    for tunnel in (("a", 1), ("b", 1), ("c", 1)):
        table.connect(tunnel)
        table.report(tunnel)
    await table.next_poll()
    table.report(("a", 1), usable=False)
    assert (await table.next_poll())[0] == ("b", 1)
    table.hosts.remove_replica("b", 1.0)
    table.poller.poll_all()
    assert (await table.next_poll())[0] == ("c", 1)


async def test_a_new_process_is_polled_afresh_and_the_old_one_is_ignored(table: Table) -> None:
    table.report(("a", 1), encode_inventory(InventoryMessage(1, (SHOP,))))
    await table.next_poll()
    table.connect(("a", 2), boot=6)
    table.report(("a", 2))
    assert await table.next_poll() == (("a", 2), Poll(0))
    table.report(("a", 1), encode_inventory(InventoryMessage(2, (BLOG,))))
    assert list(table.hosts.containers("node")) == ["node.shop-1"]


async def test_an_invalid_inventory_keeps_the_last_valid_one(table: Table) -> None:
    table.report(("a", 1), encode_inventory(InventoryMessage(1, (SHOP,))))
    await table.next_poll()
    table.report(("a", 1), json.dumps({"version": 2, "containers": 7}).encode())
    assert not table.polls
    assert list(table.hosts.containers("node")) == ["node.shop-1"]
    assert "must be a list" in table.problems()["agent node"]
    assert (await table.next_poll())[1].rejected


def test_a_container_waits_for_the_route_of_its_guarded_path(table: Table) -> None:
    def store(rules: bytes | None, now: float) -> dict[str, str]:
        change = {app_key("shop"): App("shop")}
        if rules is not None:
            change[rules_key("shop")] = RulesHead("shop", rules)
        table.hosts.set_tenancy(StoredTenancy(ConfigState().with_change(change)[0]))
        table.tick(now)
        return table.changes()

    admin = replace(SHOP, name="shop-1-admin", path="/admin", policy="staff")
    other = replace(SHOP, name="shop-2", source="container shop-2")
    store(None, 0.0)
    table.list(SHOP, admin, other, replace(other, name="shop-2-api", path="/api"))
    waiting = {host_id for host_id, reason in table.changes().items() if reason != "verified"}
    assert waiting == {"node.shop-1"}
    assert store(write_paths([LabeledPath("/api")]), 1.0) == {}
    assert store(write_paths([LabeledPath("/admin", "staff")]), 2.0) == {"node.shop-1": "verified"}
    assert store(None, 3.0) == {"node.shop-1": "app_unhealthy"}
    # The operator's own rules get no route from a label, so there is nothing to wait for.
    assert store(b'{"routes": [{"name": "all"}]}', 4.0) == {"node.shop-1": "verified"}
