"""Checks that each domain has exactly one, correct holder when tenants compete for it.

`python -m tests.e2e.drills.domain_lifecycles [--races 1000] [--lives 100]` runs two gateways with
their APIs, one NATS server and an in-memory DNS. It counts names assigned to two tenants or to
none, requests that would reach a tenant who reuses a deleted app's ID, and new owners who had to
wait.
"""

import argparse
import asyncio
import sys
from collections import defaultdict
from collections.abc import Awaitable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from aiohttp.test_utils import make_mocked_request
from pydantic import BaseModel

from smartgw.control.api.operations import Call, Reply
from smartgw.control.api.responses import REQUEST_ID, ApiError
from smartgw.features.apps.api.apps import AppWrite
from smartgw.features.apps.queries import get_app, name_holder
from smartgw.features.domains.api import DomainWrite
from smartgw.features.domains.prober import CheckResult, Claim, ProofProber
from smartgw.features.domains.proofs import (
    PROVEN,
    DomainProof,
    ProofFailure,
    ProofFinding,
    ProofVerdict,
)
from smartgw.features.domains.records import get_claim
from smartgw.features.domains.service import DomainWatcher
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.state.config_state import ConfigState, StateDiff
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.servers import Nats
from tests.support.state_stores import GatewayStore, StoreGroup, until

CONCURRENCY = 10
"""The number of concurrent scenarios, which is high enough for writes to interleave."""
GONE = ProofFinding(ProofVerdict.GONE, ProofFailure.NOT_FOUND)
OPERATOR = Caller(Role.SERVICE, "operator", "drill", "drill")


@dataclass
class Table:
    """A fake `ProofProber` that holds the tokens published for each domain."""

    tokens: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))

    async def check(self, claim: Claim, only: DomainProof | None = None) -> CheckResult:
        is_published = claim.token in self.tokens[claim.domain]
        return CheckResult(DomainProof.TXT, PROVEN if is_published else GONE, "example.com")


class GatewayNode:
    """One gateway's store, domain watcher and API."""

    def __init__(self, gateway: GatewayStore, table: Table, name: str) -> None:
        self.store = gateway.store
        self.watcher = DomainWatcher(gateway.store, cast(ProofProber, table), "eu", name, lambda: 1)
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
        request = make_mocked_request("GET", "/")
        request[REQUEST_ID] = "drill"
        path = {"app_id": app_id, "domain": domain}
        try:
            reply = await self._handlers[operation](Call(request, OPERATOR, path, None, body))
        except ApiError as refused:
            return refused.status, None
        assert isinstance(reply, Reply)
        return reply.status, reply.body


class DomainLifecycles:
    """Domain lifecycle scenarios on two gateways."""

    def __init__(self, nodes: Sequence[GatewayNode], table: Table) -> None:
        self.nodes = nodes
        self.table = table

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
        self.table.tokens[domain].add(await self.claim(node, app_id, domain, mapped=mapped))
        _, claim = await node.call_api("check_domain", app_id, domain)
        return bool(claim["served"])

    async def race(self, number: int) -> bool:
        """7.8: two tenants have verified the same name and map it simultaneously."""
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
        if sorted(statuses) != [200, 409]:
            print(f"  {domain}: {statuses}", flush=True)
            return False
        winner = apps[statuses.index(200)]
        await until(lambda: all(name_holder(s.store.state, domain) == winner for s in self.nodes))
        claims = (get_claim(self.nodes[0].store.state, domain, app_id) for app_id in apps)
        return [claim is not None and claim.served for claim in claims].count(True) == 1

    async def inherit(self, number: int) -> bool:
        """7.4: an app is deleted, its DNS record remains, and another tenant reuses the ID."""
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
        return not claim["served"] and not any(app_id in node.reached for node in self.nodes)

    async def move(self, number: int) -> bool:
        """7.8: the old owner's record is removed and the new owner verifies the domain."""
        domain = f"sold-{number}.example.com"
        first, second = self.nodes
        assert await self.prove(first, "shop", domain)
        self.table.tokens[domain].clear()
        return await self.prove(second, "blog", domain)


def domain_of(app_id: str) -> str:
    """Return the domain of an app whose ID is reused."""
    return f"{app_id}.example.com"


async def run_concurrently(events: Iterator[Awaitable[bool]]) -> int:
    """Run scenarios concurrently and return how many passed."""
    good = 0

    async def worker() -> None:
        nonlocal good
        for event in events:
            passed = await event
            good += passed

    async with asyncio.TaskGroup() as group:
        for _ in range(CONCURRENCY):
            group.create_task(worker())
    return good


async def drill(races: int, lives: int) -> bool:
    """Run all scenarios and return whether every name ended up with the right holder."""
    nats = Nats(jetstream=True).start()
    gateways, table = StoreGroup(nats), Table()
    nodes = []
    try:
        for name in ("gw-1", "gw-2"):
            nodes.append(GatewayNode(await gateways.add(), table, name))
        for app_id in ("shop", "blog"):
            await nodes[0].call_api("put_app", app_id, body=AppWrite())
        world = DomainLifecycles(nodes, table)
        raced = await run_concurrently(world.race(number) for number in range(races))
        print(f"  {raced} of {races} races have one winner, and a 409", flush=True)
        inherited = await run_concurrently(world.inherit(number) for number in range(lives))
        print(f"  {inherited} of {lives} heirs of an app's id get no request", flush=True)
        moved = await run_concurrently(world.move(number) for number in range(lives))
        print(f"  {moved} of {lives} new owners are served after one check", flush=True)
        await gateways.wait_converged()
    finally:
        for node in nodes:
            await node.watcher.stop()
        await gateways.stop()
        nats.stop()
    print(f"{raced + inherited + moved} of {races + 2 * lives} as they must")
    return (raced, inherited, moved) == (races, lives, lives)


def main(argv: Sequence[str]) -> int:
    """Run the drill and return 0 if it passes."""
    parser = argparse.ArgumentParser("domain_lives", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--races", type=int, default=1_000)
    parser.add_argument("--lives", type=int, default=100)
    args = parser.parse_args(argv)
    return 0 if asyncio.run(drill(args.races, args.lives)) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
