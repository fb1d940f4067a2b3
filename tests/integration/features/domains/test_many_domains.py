"""A simulated day of checks for many domains that share one name server."""

import asyncio
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from typing import cast

import dns.message
import dns.rdata
import dns.rdatatype
import dns.rrset
import pytest

from smartgw.base.reserved_names import Reserved
from smartgw.features.apps.records import register
from smartgw.features.domains import proofs
from smartgw.features.domains.lifecycle import DAY, ClaimState
from smartgw.features.domains.prober import CheckResult, Claim, ProofProber
from smartgw.features.domains.proofs import (
    PROVEN,
    DomainProof,
    ProofFailure,
    ProofFinding,
    ProofVerdict,
)
from smartgw.features.domains.records import ClusterCheck, DomainClaim
from smartgw.features.domains.service import DomainWatcher
from smartgw.state.config_state import Draft, KeyValueEntry
from smartgw.state.kinds import Record, encode, key_of
from smartgw_dns import authority
from smartgw_dns.public_suffixes import is_public_suffix
from smartgw_dns.zones.catalog import ZoneCatalog
from tests.support.clocks.fast_clock import FastClock
from tests.support.domains.stores import WatchedStore

BASE = "smart-app.example"
TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
START = 1.8e9
SERVER, RESOLVER = "198.51.100.53", "198.51.100.1"
DOMAINS = 200
RECORDS = {
    kind: dns.rdata.from_text("IN", kind, text)
    for kind, text in (
        (dns.rdatatype.NS, "ns.provider.example."),
        (dns.rdatatype.A, SERVER),
        (dns.rdatatype.TXT, f'"{proofs.txt_value(TOKEN)}"'),
    )
}
UNCLEAR = ProofFinding(ProofVerdict.UNCLEAR, ProofFailure.NO_ANSWER)
MISSED = ProofFinding(ProofVerdict.GONE, ProofFailure.NOT_FOUND)
ALMOST_A_WEEK = 6.99 * DAY
"""How long the proof has been missing for 1% of the domains."""


class FakeDns:
    """The DNS of all domains: one name server, and a resolver."""

    def __init__(self, clock: FastClock) -> None:
        self.peak_rate = 0
        self.queries = Counter[str]()
        self._clock = clock
        self._last = deque[float]()

    async def exchange(
        self, query: dns.message.Message, host: str, port: int
    ) -> dns.message.Message | None:
        """Replace the DNS exchange function with an in-memory response."""
        name, kind = query.question[0].name, query.question[0].rdtype
        if host == SERVER:
            self.queries[name.to_text(omit_final_dot=True)] += 1
            self._last.append(self._clock.now)
            while self._last[0] <= self._clock.now - 1 + 1e-6:
                self._last.popleft()
            self.peak_rate = max(self.peak_rate, len(self._last))
        answer = dns.message.make_response(query)
        answer.flags |= dns.flags.AA
        if kind in RECORDS:
            answer.answer.append(dns.rrset.from_rdata(name, 60, RECORDS[kind]))
        return answer


class SilentProber:
    """A fake `ProofProber` that simulates unresponsive DNS."""

    async def check(self, claim: Claim, only: DomainProof | None = None) -> CheckResult:
        await asyncio.sleep(len(DomainProof) * authority.QUERY_TIMEOUT)
        return CheckResult(DomainProof.TXT, UNCLEAR, "")


def claims(*, failing: bool) -> list[Record]:
    """Return served domains for many apps. With `failing`, some have lost their proof."""
    seen, missed = (ClusterCheck(START, DomainProof.TXT, finding) for finding in (PROVEN, MISSED))
    result: list[Record] = [register(app_id=f"app-{number}") for number in range(DOMAINS)]
    for number in range(DOMAINS):
        fails = failing and number % 100 == 99
        result.append(
            DomainClaim(
                f"shop-{number}.example",
                f"app-{number}",
                TOKEN,
                ClaimState.FAILING if fails else ClaimState.ACTIVE,
                True,
                START - (ALMOST_A_WEEK if fails else DAY / 2),
                START,
                DomainProof.TXT,
                zone=f"shop-{number}.example",
                checks=(("eu", missed if fails else seen),),
            )
        )
    return result


async def simulate_day(
    clock: FastClock, prober: ProofProber, records: Sequence[Record]
) -> WatchedStore:
    """Run a gateway's domain checks for a simulated day and return its store."""
    store = WatchedStore()
    draft = Draft(store.state)
    for revision, record in enumerate(records, 1):
        draft.apply_entry(KeyValueEntry(key_of(record), encode(record), revision, START))
    store.state, difference = draft.build(len(records), "b")
    began = clock.now
    watcher = DomainWatcher(
        store, prober, "eu", "gw-1", lambda: 1, lambda: START + clock.now - began
    )
    store.watchers = [watcher]
    watcher.apply(store.state, difference)
    await asyncio.sleep(DAY)
    await watcher.stop()
    return store


def stored_claims(store: WatchedStore) -> list[tuple[DomainClaim, int]]:
    """Return the claims of a store with their revisions."""
    all_records = (store.state.stored(key) for key in store.state.records)
    return [
        (stored.record, stored.revision)
        for stored in all_records
        if stored is not None and isinstance(stored.record, DomainClaim)
    ]


@pytest.fixture
def clock() -> Iterator[FastClock]:
    is_public_suffix("com")  # load the list before the simulated time starts
    clock = FastClock()
    yield clock
    clock.close()


@pytest.mark.extended
def test_daily_checks_are_rate_limited_and_write_only_changes(
    clock: FastClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every domain is checked, and the name server gets at most 10 queries per second."""
    fake_dns = FakeDns(clock)
    monkeypatch.setattr(authority, "_exchange", fake_dns.exchange)
    client = authority.NameServerClient(ZoneCatalog, [(RESOLVER, 53)], lambda _: None)
    prober = ProofProber(client, lambda _: None, lambda: [BASE], lambda: Reserved.of([BASE], []))
    records = claims(failing=False)
    store = clock.run_until_complete(simulate_day(clock, prober, records))
    assert len(fake_dns.queries) == DOMAINS
    assert fake_dns.peak_rate <= authority.QUERIES_PER_SECOND
    assert max(revision for _, revision in stored_claims(store)) == len(records)


@pytest.mark.extended
def test_domains_are_still_served_after_a_day_without_dns(clock: FastClock) -> None:
    """This includes domains whose proof has been missing for almost a week."""
    prober = cast(ProofProber, SilentProber())
    store = clock.run_until_complete(simulate_day(clock, prober, claims(failing=True)))
    assert [claim.served for claim, _ in stored_claims(store)] == [True] * DOMAINS
