"""Each domain has exactly one holder when tenants compete for it through two gateways."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any, cast

import pytest
from aiohttp.test_utils import make_mocked_request
from pydantic import BaseModel

from smartgw.control.api.operations import ApiRequest, Reply
from smartgw.control.api.responses import REQUEST_ID, ApiError
from smartgw.features.apps.api.apps import AppWrite
from smartgw.features.apps.queries import get_app, name_holder
from smartgw.features.domains.api.models import DomainWrite, DomainWriteQuery
from smartgw.features.domains.prober import ProofProber
from smartgw.features.domains.records import get_claim
from smartgw.features.domains.service import DomainWatcher
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.state.config_state import ConfigState, StateDiff
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.domains.fake_prober import FakeProber
from tests.support.processes.servers import Nats
from tests.support.state.state_stores import GatewayStore, StoreGroup, until

OPERATOR = Caller(Role.SERVICE, "operator", "test", "test")


class GatewayNode:
    """One gateway's store, domain watcher and API."""

    def __init__(self, gateway: GatewayStore, prober: FakeProber, name: str) -> None:
        self.store = gateway.store
        self.watcher = DomainWatcher(
            gateway.store, cast(ProofProber, prober), "eu", name, lambda: 1
        )
        self.heirs: set[str] = set()
        self.reached: list[str] = []
        gateway.on_change = self._follow
        fake = FakeGateway(store=gateway.store, domains=self.watcher)
        self._handlers = {
            operation.name: handler
            for operation, handler in make_fake_api(fake)[0].operations(internal=True)
        }

    def _follow(self, desired: ConfigState, difference: StateDiff) -> None:
        self.watcher.apply(desired, difference)
        for app_id in self.heirs:
            if (app := get_app(desired, app_id)) is not None and app.tenant == "heir":
                self.reached += [app_id] * (name_holder(desired, domain_of(app_id)) == app_id)

    async def call_api(
        self, operation: str, app_id: str, domain: str = "", body: BaseModel | None = None
    ) -> tuple[int, Any]:
        """Call an API operation and return the status and body."""
        request = make_mocked_request("GET", "/?force=true")
        request[REQUEST_ID] = "test"
        path = {"app_id": app_id, "domain": domain}
        try:
            call = ApiRequest(request, OPERATOR, path, DomainWriteQuery(), body)
            reply = await self._handlers[operation](call)
        except ApiError as refused:
            return refused.status, None
        assert isinstance(reply, Reply)
        return reply.status, reply.body


class DomainLifecycles:
    """Domain lifecycle scenarios on two gateways."""

    def __init__(self, nodes: Sequence[GatewayNode], prober: FakeProber) -> None:
        self.nodes = nodes
        self.prober = prober

    async def claim(
        self, node: GatewayNode, app_id: str, domain: str, *, mapped: bool = True
    ) -> str:
        """Claim a domain and return its token."""
        status, claim = await node.call_api(
            "put_domain", app_id, domain, DomainWrite(mapped=mapped)
        )
        assert status in (200, 201), (status, claim)
        found = get_claim(node.store.state, domain, app_id)
        assert found is not None
        return found.token

    async def prove(
        self, node: GatewayNode, app_id: str, domain: str, *, mapped: bool = True
    ) -> bool:
        """Claim a domain, publish its record, and return whether one check activates it."""
        self.prober.tokens[domain].add(await self.claim(node, app_id, domain, mapped=mapped))
        _, claim = await node.call_api("check_domain", app_id, domain)
        return claim["state"] in ("active", "failing")

    async def race(self, number: int) -> None:
        """Two tenants have verified the same name and map it simultaneously."""
        domain = f"race-{number}.example.com"
        apps = ("shop", "blog")
        for node, app_id in zip(self.nodes, apps, strict=True):
            assert not await self.prove(node, app_id, domain, mapped=False)
        responses = await asyncio.gather(
            *(
                node.call_api("put_domain", app_id, domain, DomainWrite())
                for node, app_id in zip(self.nodes, apps, strict=True)
            )
        )
        statuses = [status for status, _ in responses]
        assert sorted(statuses) == [200, 409]
        winner = apps[statuses.index(200)]
        await until(lambda: all(name_holder(s.store.state, domain) == winner for s in self.nodes))
        claims = (get_claim(self.nodes[0].store.state, domain, app_id) for app_id in apps)
        assert [claim is not None and claim.served for claim in claims].count(True) == 1

    async def inherit(self, number: int) -> None:
        """An app is deleted, its DNS record remains, and another tenant reuses the ID."""
        first, second = self.nodes
        app_id = f"left-{number}"
        domain = domain_of(app_id)
        await first.call_api("put_app", app_id, body=AppWrite(tenant="before"))
        assert await self.prove(first, app_id, domain)
        for node in self.nodes:
            node.heirs.add(app_id)
        assert (await first.call_api("delete_app", app_id))[0] == 204
        assert (await second.call_api("put_app", app_id, body=AppWrite(tenant="heir")))[0] == 201
        await self.claim(second, app_id, domain)
        _, claim = await second.call_api("check_domain", app_id, domain)
        await until(lambda: first.store.state.revision >= second.store.state.revision)
        for node in self.nodes:
            node.heirs.discard(app_id)
        assert claim["state"] != "active"
        assert not any(app_id in node.reached for node in self.nodes)

    async def move(self, number: int) -> None:
        """The old owner's record is removed and the new owner verifies the domain."""
        domain = f"sold-{number}.example.com"
        first, second = self.nodes
        assert await self.prove(first, "shop", domain)
        self.prober.tokens[domain].clear()
        assert await self.prove(second, "blog", domain)


def domain_of(app_id: str) -> str:
    """Return the domain of an app whose ID is reused."""
    return f"{app_id}.example.com"


@pytest.fixture
async def lifecycles(long_nats_timeouts: None) -> AsyncIterator[DomainLifecycles]:
    with Nats(jetstream=True) as nats:
        gateways, prober = StoreGroup(nats), FakeProber()
        nodes = [GatewayNode(await gateways.add(), prober, name) for name in ("gw-1", "gw-2")]
        try:
            for app_id in ("shop", "blog"):
                await nodes[0].call_api("put_app", app_id, body=AppWrite())
            yield DomainLifecycles(nodes, prober)
            await gateways.wait_converged()
        finally:
            for node in nodes:
                await node.watcher.stop()
            await gateways.stop()


async def test_a_race_for_a_domain_has_one_winner(lifecycles: DomainLifecycles) -> None:
    await asyncio.gather(*(lifecycles.race(number) for number in range(10)))


async def test_a_reused_app_id_inherits_no_domain(lifecycles: DomainLifecycles) -> None:
    await asyncio.gather(*(lifecycles.inherit(number) for number in range(5)))


async def test_a_new_owner_is_served_after_one_check(lifecycles: DomainLifecycles) -> None:
    await asyncio.gather(*(lifecycles.move(number) for number in range(5)))
