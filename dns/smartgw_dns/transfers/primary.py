"""Answers the signed queries of secondaries: SOA, AXFR and IXFR (contract 8.7).

A transfer holds one immutable version of its zone, so writes do not affect it.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final
from weakref import WeakSet, WeakValueDictionary

import dns.flags
import dns.rcode

from smartgw_dns.dnssec.signed_zone import SignedZone
from smartgw_dns.encoded_answer import EncodedAnswer
from smartgw_dns.query import AXFR, FORMERR, IN, IXFR, NOERROR, NOTAUTH, Query
from smartgw_dns.respond import Responder, Transfer
from smartgw_dns.transfers import contents
from smartgw_dns.transfers.contents import Body, SharedBodies
from smartgw_dns.transfers.secondary import Secondary, empty_catalog, member_changes
from smartgw_dns.transfers.tsig import TsigExchange, has_algorithm
from smartgw_dns.zones.catalog import REFUSED, SERVFAIL
from smartgw_dns.zones.edits import apply, edit_serial, is_higher
from smartgw_dns.zones.names import wire_of
from smartgw_dns.zones.zone import SOA, Zone

VERSIONS: Final = 10
"""Former versions of a zone from which a secondary gets a difference."""
AT_ONCE: Final = 64
"""Transfers for one key."""
OUTCOMES: Final = ("axfr", "ixfr", "aborted", "refused", "busy", "badkey", "badsig", "badtime")
_SHARED: Final = 4
"""Running transfers whose messages stay in memory for other secondaries."""


@dataclass(frozen=True, slots=True)
class LastTransfer:
    """A completed transfer. `kind` is `axfr` or `ixfr`, and `at` is in Unix seconds."""

    kind: str
    serial: int
    address: str
    at: float


class Primary:
    """Serves the zones of `responder` to secondaries. `wall` returns Unix seconds.

    Attributes:
        counts: signed requests by their outcome, one of OUTCOMES.
        last: the last transfer, by zone and secondary.
        refusals: the TSIG error of each secondary whose last query had one.
    """

    def __init__(
        self, responder: Responder, secondaries: Sequence[Secondary], wall: Callable[[], float]
    ) -> None:
        self.counts = Counter(dict.fromkeys(OUTCOMES, 0))
        self.last: dict[bytes, dict[Secondary, LastTransfer]] = {}
        self.refusals: dict[Secondary, str] = {}
        self.addresses = frozenset(host for one in secondaries for host, _ in one.addresses)
        self._responder = responder
        self._wall = wall
        self._secondaries = {wire_of(one.key.name).lower(): one for one in secondaries}
        self._catalogs = {one: empty_catalog(one.catalog) for one in secondaries if one.catalog}
        self._versions: dict[bytes, deque[Zone]] = {}
        self._running = {one: WeakSet[Transfer]() for one in secondaries}
        self._shared = WeakValueDictionary[tuple[Zone | None, Zone], SharedBodies]()

    def follow(self, origin: bytes) -> None:
        """Remember the version of a zone that has come into force, or forget a deleted zone."""
        zone = self._responder.catalog.zones.get(origin)
        if zone is None or not zone.known:
            self._versions.pop(origin, None)
            self.last.pop(origin, None)
        elif any(one.takes(origin) for one in self._running):
            former = (
                old
                for old in self._versions.get(origin, ())
                if is_higher(zone.serial, old.serial) and contents.is_comparable(old, zone)
            )
            self._versions[origin] = deque((*former, zone), VERSIONS + 1)

    def list_zones(self, present: Mapping[bytes, bool], serial: int) -> list[Secondary]:
        """Update the catalog zones. Return the secondaries whose catalog has other members now."""
        changed = []
        for secondary, zone in self._catalogs.items():
            members = (member for member in present.items() if secondary.takes(member[0]))
            if changes := member_changes(zone, members):
                changed.append(secondary)
            self._catalogs[secondary] = edit_serial(apply(zone, changes), serial)
        return changed

    def zone_for(self, secondary: Secondary, origin: bytes) -> Zone | None:
        """Return a zone or catalog zone if the secondary may have it."""
        if origin == secondary.catalog:
            return self._catalogs[secondary]
        return self._responder.catalog.zones.get(origin) if secondary.takes(origin) else None

    def respond(
        self, packet: bytes, query: Query, address: str, most: int, *, tcp: bool
    ) -> bytes | Transfer | None:
        """See `respond.SignedQueries`."""
        assert query.signature is not None, "only signed queries come here"
        secondary = self._secondaries.get(query.signature.key_name)
        if secondary is None or not has_algorithm(packet, query.signature, secondary.algorithm):
            self.counts["badkey"] += 1
            self._note_refusal(secondary, address, "BADKEY")
            return None
        responder, now = self._responder, int(self._wall())
        try:
            tsig = TsigExchange(packet, query.signature, secondary.key, now)
        except ValueError:
            return responder.answer(replace(query, error=FORMERR, tsig=b""), address)
        query, most = replace(query, error=NOERROR, tsig=b""), most - tsig.size

        def refuse(rcode: int, outcome: str) -> bytes:
            self.counts[outcome] += 1
            return tsig.sign(responder.answer(replace(query, error=rcode), address), now)

        def message(body: Body) -> bytes:
            section = (body[0], 0, 0), body[1]
            encoded = EncodedAnswer(int(dns.flags.AA), *section, *section, None)
            return tsig.sign(responder.message(query, encoded, address, most), int(self._wall()))

        if tsig.error:
            error = dns.rcode.to_text(tsig.error, tsig=True)
            self._note_refusal(secondary, address, error)
            return refuse(NOTAUTH, error.lower())
        self.refusals.pop(secondary, None)
        qtype = query.qtype
        zone = self.zone_for(secondary, query.qname.lower()) if query.qclass == IN else None
        if qtype not in (AXFR, IXFR) and (qtype != SOA or zone is None):
            return tsig.sign(responder.answer(query, address, most), now)
        if zone is None or (qtype == AXFR and not tcp):
            return refuse(REFUSED, "refused")
        if not zone.known or (isinstance(zone, SignedZone) and now >= zone.signing.fresh_until):
            return refuse(SERVFAIL, "refused")
        has = query.serial if qtype == IXFR else None
        if qtype == IXFR and has is None:
            return refuse(FORMERR, "refused")
        if qtype == SOA or not tcp or (has is not None and not is_higher(zone.serial, has)):
            return message((1, b"".join(*contents.soa_alone(zone))))
        if len(self._running[secondary]) >= AT_ONCE:
            return refuse(SERVFAIL, "busy")
        transfer = self._transfer(secondary, zone, has, address, message)
        self._running[secondary].add(transfer)
        return transfer

    def _note_refusal(self, secondary: Secondary | None, address: str, error: str) -> None:
        if secondary is not None and any(address == host for host, _ in secondary.addresses):
            self.refusals[secondary] = error

    def _transfer(
        self,
        secondary: Secondary,
        zone: Zone,
        has: int | None,
        address: str,
        message: Callable[[Body], bytes],
    ) -> Transfer:
        versions = self._versions.get(zone.origin, ())
        old = next((one for one in versions if one.serial == has and zone in versions), None)
        outcome = "aborted"
        try:
            for body in self._bodies(old, zone):
                yield None if body is None else message(body)
            outcome = "axfr" if old is None else "ixfr"
            if zone.origin in self._versions:
                done = LastTransfer(outcome, zone.serial, address, self._wall())
                self.last.setdefault(zone.origin, {})[secondary] = done
        finally:
            self.counts[outcome] += 1

    def _bodies(self, old: Zone | None, zone: Zone) -> Iterable[Body | None]:
        shared = self._shared.get((old, zone))
        if shared is None:
            steps = contents.whole(zone) if old is None else contents.incremental(old, zone)
            if len(self._shared) >= _SHARED:
                return contents.bodies(steps)
            shared = self._shared[old, zone] = SharedBodies(contents.bodies(steps))
        return shared
