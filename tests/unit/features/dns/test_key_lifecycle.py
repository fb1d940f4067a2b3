"""Simulates a year of DNSSEC key management with the real logic and a fake clock.

The parent zone, a secondary and the resolvers are modeled. Resolvers may cache any combination
of the records they could have seen, each for its full TTL.
"""

import itertools
import math
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from smartgw.features.dns.keys import ZoneKeys
from smartgw.features.dns.survey import Answers, ZoneSurvey
from smartgw.settings.keys import load_encryptor
from smartgw_dns.dns_answer import DnsAnswer
from smartgw_dns.dnssec.signed_zone import CDS, SignedZone
from smartgw_dns.dnssec.signing import DAY, WEEK, UnsafeStep
from smartgw_dns.zones.edits import edit
from smartgw_dns.zones.records import read_rrset
from smartgw_dns.zones.zone import Zone
from tests.support.api.zone_stores import with_encryption, with_zones
from tests.support.dns.zones import ORIGIN, zone

TICK, TTL, DS_TTL = DAY // 4, 2 * DAY, 3 * DAY


class DnssecSimulation(ZoneSurvey):
    """The parent acts on CDS after `delay` seconds, and its second server a day later."""

    def __init__(self, settings: Any) -> None:
        _, self.dns = with_zones(settings)
        assert self.dns.store is not None
        self.store = self.dns.store
        self.now = 1_800_000_000
        self.keys = ZoneKeys(
            self.store, self, self.dns.executor, load_encryptor(settings), dict, lambda: self.now
        )
        self.delay: float = DAY
        self.cut_off = self.silent = False
        self.bogus = 0
        self.refusals = Counter[str]()
        self.copy = zone(f"www {TTL} A 192.0.2.1\n")
        self._refreshed = self.now
        self._requested_ds: dict[int, tuple[bytes, ...]] = {}
        self._cached_ds: dict[tuple[bytes, ...], int] = {}
        self._cached_zones: dict[tuple[frozenset[int], int, int], int] = {}

    @property
    def served(self) -> Zone:
        return next(iter(self.dns.zones.catalog))

    @property
    def state(self) -> str:
        signing = self.keys.signing(ORIGIN)
        return signing.state if signing else "unsigned"

    def _ds(self, later: int) -> tuple[bytes, ...]:
        done = [ds for at, ds in self._requested_ds.items() if at + self.delay + later <= self.now]
        return done[-1] if done else ()

    async def parent(self, origin: bytes) -> Answers:
        first, second = (DnsAnswer(ds=self._ds(later), ds_ttl=DS_TTL) for later in (0, DAY))
        return {"a": first, "b": DnsAnswer("timeout") if self.silent else second}

    async def serials(self, zone: Zone) -> tuple[Answers, Answers]:
        return {"secondary": DnsAnswer(serial=self.copy.serial)}, {}

    async def advance(self, days: float, *, forgetting: bool = False) -> None:
        for _ in range(math.ceil(days * DAY / TICK)):
            await self.keys.step(ORIGIN)
            if not self.cut_off:
                self._refreshed = self.now
                if self.served.serial > self.copy.serial:
                    self.copy = self.served
            cds = self.served.apex.get(CDS)
            if cds is not None and not forgetting:
                requested = tuple(filter(any, cds.rdatas))
                if [requested] != [*self._requested_ds.values()][-1:]:
                    self._requested_ds[self.now] = requested
            self._resolve()
            self.now += TICK

    def _resolve(self) -> None:
        now = self.now
        for later in (0, DAY):
            self._cached_ds[self._ds(later)] = now + TICK + DS_TTL
        answering = [self.copy] if now < self._refreshed + self.copy.expire else []
        for version in (self.served, *answering):
            self._cached_zones[_signatures(version)] = now + TICK + TTL
        zones = [cached for cached, until in self._cached_zones.items() if until > now]
        anchors = [
            int.from_bytes(ds[0][:2]) for ds, at in self._cached_ds.items() if ds and at > now
        ]
        for tag, (keys, *_), (signers, begin, end) in itertools.product(anchors, zones, zones):
            self.bogus += not (tag in keys and keys & signers and begin <= now <= end - TICK)

    async def attempt(self, action: str, *, force: bool = False) -> bool:
        try:
            await getattr(self.keys, action)(ORIGIN, force=force)
        except UnsafeStep as refused:
            self.refusals[refused.reason] += 1
            return False
        return True

    async def anchor(self) -> None:
        assert await self.attempt("sign")
        await self.advance(12)
        assert self.state == "anchored"


def _signatures(version: Zone) -> tuple[frozenset[int], int, int]:
    """Key tags, inception and expiration, as the signatures on the wire have them."""
    if not isinstance(version, SignedZone):
        return frozenset(), 0, 0
    rdatas = version.signatures(ORIGIN, version.soa).rdatas
    tags = frozenset(int.from_bytes(rdata[16:18]) for rdata in rdatas)
    return tags, int.from_bytes(rdatas[0][12:16]), int.from_bytes(rdatas[0][8:12])


@pytest.fixture
async def world(tmp_path: Any) -> AsyncIterator[DnssecSimulation]:
    simulation = DnssecSimulation(with_encryption(tmp_path))
    await simulation.dns.release()  # its background task would use the real clock
    await simulation.store.put(None, simulation.copy)
    await simulation.advance(1)
    yield simulation
    await simulation.dns.stop()


@pytest.mark.parametrize(("delay", "forgets"), [(DAY, 0), (WEEK, 0), (DAY, 70)])
async def test_a_year_has_no_bogus_answer(
    world: DnssecSimulation, delay: int, forgets: int
) -> None:
    """Sign, roll twice and unsign, while an impatient operator tries each unsafe step."""
    world.delay, end = delay, world.now + 365 * DAY
    for action in ("sign", "roll", "roll"):
        assert await world.attempt(action)
        await world.advance(3 + forgets, forgetting=True)
        while world.state != "anchored":
            assert not await world.attempt("unsign")
            assert action == "sign" or not await world.attempt("roll")
            assert world.now < end
            await world.advance(0.25)
    await world.keys.withdraw(ORIGIN)
    await world.advance(forgets, forgetting=True)
    while not await world.attempt("unsign"):
        assert world.now < end
        await world.advance(0.25)
    await world.advance((end - world.now) / DAY)
    assert (world.bogus, world.keys.signing(ORIGIN)) == (0, None)
    assert world.refusals.keys() == {"ds_expected", "ds_present", "rolling"}


@pytest.mark.parametrize("action", ["sign", "roll", "unsign"])
async def test_force_skips_a_wait_that_was_needed(world: DnssecSimulation, action: str) -> None:
    """The model detects the bogus answers that each wait prevents."""
    if action != "sign":
        await world.anchor()
        await world.attempt("roll")
    assert await world.attempt(action, force=True)
    await world.advance(3)
    assert world.bogus


async def test_a_renewal_raises_the_serial(world: DnssecSimulation) -> None:
    """Re-signing raises the serial, so secondaries refresh (PowerDNS issue 12505)."""
    await world.anchor()
    serial = world.copy.serial
    await world.advance(70)
    assert (world.copy.serial, world.bogus) == (serial + 10, 0)


async def test_a_rollover_waits_for_the_old_ds(world: DnssecSimulation) -> None:
    """The DS must leave every parent server and its TTL must pass (PowerDNS issue 11865)."""
    await world.anchor()
    await world.attempt("roll")
    states = []
    for world.silent, days in ((True, 20), (False, DS_TTL // DAY), (False, 1)):
        await world.advance(days)
        states.append(world.state)
    assert (states, world.bogus) == (["rolling", "rolling", "anchored"], 0)


async def test_a_ds_left_at_the_parent_keeps_the_zone_signed(world: DnssecSimulation) -> None:
    """A zone stays signed as long as its parent has a DS (dnscontrol issue 2055)."""
    await world.anchor()
    await world.keys.withdraw(ORIGIN)
    await world.advance(60, forgetting=True)
    assert not await world.attempt("unsign")
    await world.advance(6)
    assert (world.state, world.bogus) == ("unsigned", 0)


@pytest.mark.parametrize("days", [1, 14, 90])
async def test_a_secondary_that_is_cut_off_expires_first(
    world: DnssecSimulation, days: int
) -> None:
    """Signatures last longer than any EXPIRE and TTL (DNSViz issue 149)."""
    await world.anchor()
    before = world.dns.zones.version(ORIGIN)
    assert before is not None
    soa = read_rrset("z.", "SOA", 600, [f"a. b. 1 7200 900 {days * DAY} 60"])
    await world.store.put(before, edit(before.zone, [soa]))
    await world.advance(2)  # to the end of a week
    world.cut_off = True
    await world.attempt("roll")
    await world.advance(days + 30)
    world.cut_off = False
    await world.advance(9)
    assert (world.state, world.bogus) == ("anchored", 0)


async def test_pending_ds_is_waited_for(world: DnssecSimulation) -> None:
    """A pending DS is waited for, because a slow parent may still publish it."""
    world.delay = WEEK
    await world.attempt("sign")
    await world.advance(4)
    await world.keys.withdraw(ORIGIN)
    await world.advance(14)
    assert (world.state, world.bogus) == ("unsigned", 0)
