"""Checks that common DNS mistakes in real zones are diagnosed and that the hints fix them.

In `python -m tests.e2e.drills.domain_mistakes`, Knot serves the zone on two name servers under a
signed root, and BIND is a validating resolver. The first check must identify each mistake, and the
next must pass once the hint has been followed. Requires root, iproute2, Knot and BIND.
"""

import asyncio
import contextlib
import sys
from collections.abc import Sequence
from ipaddress import ip_network

from smartgw.features.domains.prober import CheckResult
from smartgw.features.domains.proofs import PROVEN, ProofFailure
from smartgw_dns.zones.catalog import Catalog
from smartgw_hosts.protocol.addresses import check_public_ip
from tests.e2e.drills.customers_dns import CUSTOMERS, OTHER_ZONE, ZONE, CustomersDns, RecursiveDns
from tests.support.dns.zones import zone
from tests.support.domains.mistakes import BASE, MISTAKES, Records, Tenant, txt
from tests.support.networks import Network

SECOND_SERVER = "10.18.0.54"
BOGUS_CACHE_SECONDS = 31.0
"""Seconds until BIND revalidates signatures that were bogus."""
WRONG_DS = f"1 13 2 {'0' * 64}"


class Customer(Tenant):
    """A tenant with real name servers. `behind` lists the servers that do not get updates."""

    def __init__(
        self, domain: str, resolver: tuple[str, int], servers: Sequence[CustomersDns]
    ) -> None:
        super().__init__(domain, resolver)
        self.behind: Sequence[CustomersDns] = ()
        self._servers = servers
        self._zone = domain.partition(".")[2]
        self._published: dict[CustomersDns, Records] = {server: {} for server in servers}

    def check_address(self, address: str) -> str | None:
        return check_public_ip(address, networks=[ip_network(Network.addresses)])

    def catalog(self) -> Catalog:
        return Catalog.of([zone("* A 198.51.100.7\n", f"{BASE}.")])

    def publish(self) -> None:
        """Publish the records on the name servers."""
        for server in self._servers:
            if server not in self.behind:
                server.change(self._published[server], self.records, self._zone)
                self._published[server] = dict(self.records)

    async def check(self) -> CheckResult:
        self.publish()
        return await super().check()


async def drill(servers: Sequence[CustomersDns], resolver: tuple[str, int]) -> bool:
    """Make each mistake and return whether all were diagnosed and fixed."""
    good = 0

    async def check_fix(
        description: str, tenant: Customer, first: CheckResult, reason: ProofFailure
    ) -> int:
        after = (await tenant.check()).finding
        passed = first.finding.reason is reason and after == PROVEN
        print(
            f"  {description}: {first.finding.reason}, then {after.reason or after.verdict}",
            flush=True,
        )
        tenant.records = {}
        tenant.publish()
        return passed

    for number, (description, (make, reason)) in enumerate(MISTAKES.items()):
        tenant = Customer(f"shop{number}.{ZONE}", resolver, servers)
        tenant.records = make(tenant)
        first = await tenant.check()
        tenant.follow_hint(first)
        good += await check_fix(description, tenant, first, reason)

    tenant = Customer(f"old.{ZONE}", resolver, servers)
    tenant.records = {(tenant.claim.domain, "AAAA"): "2001:db8::1"}
    first = await tenant.check()
    tenant.follow_hint(first)
    good += await check_fix("an old AAAA record", tenant, first, ProofFailure.NO_CNAME)

    tenant = Customer(f"behind.{ZONE}", resolver, servers)
    tenant.records = txt(tenant)
    tenant.behind = servers[1:]
    first = await tenant.check()
    tenant.behind = ()
    good += await check_fix("a name server behind", tenant, first, ProofFailure.NOT_PROPAGATED)

    # The resolver has not yet cached whether this zone is signed.
    servers[0].change({}, {(OTHER_ZONE, "DS"): WRONG_DS}, ".")
    tenant = Customer(f"shop.{OTHER_ZONE}", resolver, servers)
    tenant.records = txt(tenant)
    first = await tenant.check()
    servers[0].change({(OTHER_ZONE, "DS"): WRONG_DS}, {}, ".")
    await asyncio.sleep(BOGUS_CACHE_SECONDS)
    good += await check_fix("signatures by another key", tenant, first, ProofFailure.DNSSEC_BOGUS)
    expected = len(MISTAKES) + 3
    print(f"{good} of {expected} mistakes reported by the first check and fixed by its hint")
    return good == expected


def main() -> int:
    """Run the drill and return 0 if it passes."""
    network = Network()
    customers, gateway = network.machine(CUSTOMERS, SECOND_SERVER), network.machine("10.18.0.1")
    with contextlib.ExitStack() as stack:
        with customers.inside():
            server_addresses = (CUSTOMERS, SECOND_SERVER)
            servers = [
                stack.enter_context(CustomersDns(server_address, {}, server_addresses))
                for server_address in server_addresses
            ]
        with gateway.inside():
            resolver = stack.enter_context(RecursiveDns())
            return 0 if asyncio.run(drill(servers, ("127.0.0.1", resolver.port))) else 1


if __name__ == "__main__":
    sys.exit(main())
