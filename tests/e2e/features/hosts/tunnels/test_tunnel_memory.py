"""A tenant's hosts cannot take a gateway's memory from the other apps."""

import contextlib
import signal
from collections.abc import Iterator

import pytest

from tests.support.gateways.gateway import Cluster, Gateway, wait_until, whole_gateway
from tests.support.hosts.raw_tunnel_host import (
    CONTINUATION,
    END_HEADERS,
    HEADERS,
    RawTunnel,
    block,
    frame,
)
from tests.support.hosts.tunnel_hosts import tunneled_host

LIMIT_MIB = 200
INVENTORY_BYTES = 2_000_000


class Tenant:
    """A new tenant with one app, which opens raw tunnels."""

    def __init__(self, cluster: Cluster, gateway: Gateway, stack: contextlib.ExitStack) -> None:
        self.name = cluster.new_app("tenant")
        self._cluster = cluster
        self._gateway = gateway
        self._stack = stack
        self._app = cluster.new_app()
        self.put({})
        cluster.register(self._app, tenant=self.name)

    def put(self, fields: dict[str, object]) -> None:
        status, body = self._gateway.internal(f"/api/v3/tenants/{self.name}", "PUT", fields)
        assert status < 300, body

    def new_agent(self) -> RawTunnel:
        host_id = self._cluster.new_app("agent")
        self._cluster.enroll(host_id, [f"*@{self.name}"])
        connection = self._stack.enter_context(self._gateway.downstream())
        return RawTunnel(connection, host_id, (), agent=True)


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


def test_the_tenant_that_fills_the_memory_loses_tunnels_and_is_named(
    cluster: Cluster, stack: contextlib.ExitStack
) -> None:
    gateway = cluster.gateway({"limits": {"memory_mib": whole_gateway(LIMIT_MIB)}})
    stack.callback(gateway.stop)
    neighbor = stack.enter_context(tunneled_host(cluster, gateway))
    tenant = Tenant(cluster, gateway, stack)
    ordinary = tenant.new_agent()
    agents = []
    for _ in range((LIMIT_MIB << 20) // INVENTORY_BYTES):
        agents.append(tenant.new_agent())
        with contextlib.suppress(ConnectionError):
            agents[-1].begin_inventory(INVENTORY_BYTES)
        agents = [agent for agent in agents if agent.is_open()]
        assert ordinary.is_open()
    assert gateway.request(neighbor.hostname).status == 200
    assert gateway.rss() < LIMIT_MIB << 20
    wait_until(lambda: "limit_reached" in gateway.problems())
    advice = gateway.problems()["limit_reached"]["next_step"]
    assert f"smartgw tenants suspend {tenant.name}" in advice
    assert "firewall" not in advice


def test_a_tenant_cannot_fill_the_memory_with_tunnels_that_each_look_ordinary(
    cluster: Cluster, stack: contextlib.ExitStack
) -> None:
    gateway = cluster.gateway()
    stack.callback(gateway.stop)
    idle_mib = gateway.rss() >> 20
    gateway.edit_config({"limits": {"memory_mib": whole_gateway(idle_mib * 7 // 4)}})
    gateway.signal(signal.SIGHUP)
    neighbor = stack.enter_context(tunneled_host(cluster, gateway))
    tenant = Tenant(cluster, gateway, stack)
    tenant.put({"quotas": {"hosts": 2_000}})
    agents: list[RawTunnel] = []
    for number in range(2_000):
        with contextlib.suppress(ConnectionError, AssertionError, ValueError):  # it may be refused
            agents.append(tenant.new_agent())
            agents[-1].begin_inventory(60_000)
        # The pings also keep the tunnels from being closed as silent.
        if number % 25 == 0 and not all(agent.is_open() for agent in agents):
            break
    wait_until(lambda: gateway.request(neighbor.hostname).status == 200)
    advice = f"smartgw tenants suspend {tenant.name}"
    wait_until(lambda: advice in gateway.problems().get("limit_reached", {}).get("next_step", ""))


def test_a_suspended_tenant_keeps_only_its_ordinary_tunnels(
    cluster: Cluster, stack: contextlib.ExitStack
) -> None:
    gateway = cluster.gateway({"processes": {"workers": 2}})
    stack.callback(gateway.stop)
    tenant, other_tenant = Tenant(cluster, gateway, stack), Tenant(cluster, gateway, stack)
    ordinary, excessive, other = tenant.new_agent(), tenant.new_agent(), other_tenant.new_agent()
    excessive.begin_inventory(INVENTORY_BYTES)
    other.begin_inventory(INVENTORY_BYTES)
    assert excessive.is_open()
    tenant.put({"suspended": True})
    wait_until(lambda: not excessive.is_open())
    assert ordinary.is_open()
    assert other.is_open()


@pytest.mark.parametrize("is_continued", [False, True])
def test_a_tunnel_with_an_unfinished_response_head_is_excessive(
    cluster: Cluster, stack: contextlib.ExitStack, is_continued: bool
) -> None:
    gateway = cluster.gateway()
    stack.callback(gateway.stop)
    tenant = Tenant(cluster, gateway, stack)
    ordinary, stalled = tenant.new_agent(), tenant.new_agent()
    value = "a" * 16_000
    headers = block(("x-large", value))
    ordinary.tunnel.send(frame(HEADERS, END_HEADERS, ordinary.next_request(), headers))
    stream = stalled.next_request()
    head = frame(HEADERS, END_HEADERS, stream, headers)
    if is_continued:
        head = frame(HEADERS, 0, stream) + frame(CONTINUATION, END_HEADERS, stream, headers)
    stalled.tunnel.send(head[: -len(value)])
    tenant.put({"suspended": True})

    def has_been_reset() -> bool:
        assert ordinary.is_open()
        try:
            stalled.tunnel.send(b"a")  # a silent tunnel would be closed anyway
        except ConnectionError:
            return True
        return False

    wait_until(has_been_reset)
    assert ordinary.is_open()
