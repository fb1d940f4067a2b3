"""Builds DNS responses: flags, sections, EDNS, truncation and response caching.

The rules for UDP are in RFC 1035 4.2, RFC 6891, RFC 7873 and RFC 8482.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import dns.edns
import dns.flags
import dns.message
import dns.rcode

from smartgw_dns.cookies import CLIENT_BYTES, SERVER_BYTES, is_valid_cookie, server_cookie
from smartgw_dns.encoded_answer import (
    MAX_MESSAGE_BYTES,
    EncodedAnswer,
    account_of,
    encode_for_name,
    write,
)
from smartgw_dns.query import (
    HEADER,
    IN,
    OPT_BYTES,
    TYPE_AND_CLASS,
    Edns,
    Query,
    parse_general,
    parse_simple,
)
from smartgw_dns.rates import RateVerdict, ResponseRateLimiter
from smartgw_dns.zones.catalog import (
    ANY,
    DS,
    META_TYPES,
    NOERROR,
    OFF_ZONE,
    UNKNOWN,
    Answer,
    ZoneCatalog,
)
from smartgw_dns.zones.zone import (
    CNAME,
    BytesMap,
    Entry,
    Match,
    MatchKind,
    Zone,
)

PAYLOAD = 1_232
"""The maximum UDP payload in bytes, chosen to avoid fragmentation on nearly all networks."""
_PLAIN_PAYLOAD = 512
LATER = b""
"""Returned instead of a response when the time budget is exhausted and the query must wait."""
# Queries that miss the fast path take ten times as long to parse, so they are limited to half of
# the available time.
_BUDGET_WINDOW, _SLOW_PATH_BUDGET = 0.2, 0.1
MAX_CACHE_BYTES = 4 << 20
"""The limit for all caches of a responder. When it is reached, they are all emptied."""
_SEEN_BYTES, _PACKET_BYTES, _ANSWER_BYTES = 100, 300, 600
"""What an entry takes apart from its messages: in `_seen`, in `_packets`, and in the others."""
_QR, _TC = int(dns.flags.QR), int(dns.flags.TC)
_ANSWER = RateVerdict.ANSWER
_REFUSED = write(OFF_ZONE, b"\0", "refused")
_NOT_AUTHORITATIVE = write(OFF_ZONE, b"\0", "not ours")
_UNKNOWN = write(UNKNOWN, b"\0", "unknown")
_TRUNCATED_ANSWER = write(Answer(NOERROR, authoritative=True), b"\0", "cut")
_CacheKey = tuple[bytes, bytes, int, MatchKind, int]
"""The cache key of an encoded answer: zone, entry, type, match kind and name length. The
zone is included because its apex is also a name in the parent zone, which answers for its DS.
"""


@dataclass(frozen=True, slots=True)
class _Family:
    """A cached response for all queries that differ only in their ID and first label.

    Attributes:
        head: the header after the ID.
        rest: the part after the question.
        account: the group for rate limiting.
        entries, zones: names found in these maps must not get this response.
    """

    head: bytes
    rest: bytes
    account: object
    entries: BytesMap[Entry]
    zones: BytesMap[Zone]


@dataclass(frozen=True, slots=True)
class _CacheMiss:
    """A cache miss: the matched entry, the cache key and the rate limiting group."""

    zone: Zone
    place: Match
    known: _CacheKey
    account: object


class Responder:
    """Answers DNS packets from a catalog. `wall` returns Unix seconds. Not thread-safe.

    Args:
        secret: the 32-byte server cookie secret. All processes at one address must share it.
        rate: maximum number of similar UDP responses per second and network, 0 for no limit.

    Attributes:
        latest: the catalog that `catch_up` switches to. Any thread may set it.
        slow_packets: the number of packets that missed the fast path.
        unread: the number of unusual UDP packets dropped because the time budget was exhausted.
    """

    def __init__(self, secret: bytes, rate: int, wall: Callable[[], float]) -> None:
        self.rates = ResponseRateLimiter(rate)
        self._secret = secret
        self._wall = wall
        self._catalog = self.latest = ZoneCatalog()
        # Three caches, each slower but more general than the last. They are keyed by the packet
        # without its id, by the packet without its id and first label, and by the matched entry.
        self._packets: dict[bytes, tuple[bytes, object]] = {}
        self._families: dict[bytes, _Family] = {}
        self._encoded: dict[_CacheKey, EncodedAnswer] = {}
        self._cached_bytes = 0
        self._seen: set[int] = set()
        self.slow_packets = self.unread = 0
        self._slice = 0
        self._spent = 0.0

    @property
    def catalog(self) -> ZoneCatalog:
        """The zones currently being served."""
        return self._catalog

    @catalog.setter
    def catalog(self, catalog: ZoneCatalog) -> None:
        self.latest = catalog
        self.catch_up()

    def catch_up(self) -> None:
        """Serve the `latest` catalog from now on."""
        if (latest := self.latest) is not self._catalog:
            self._catalog = latest
            self._clear_caches()

    def udp(self, packet: bytes, address: str) -> bytes | None:
        """Return the response to a UDP packet, or None."""
        packet_key = packet[2:]
        cached = self._packets.get(packet_key)
        if cached is None:
            cached = self._by_family(packet)
            if cached is None:
                return self._datagram(packet, address, verdict=None)
            self._cache_packet(packet_key, cached)
        body, account = cached
        verdict = self.rates.check(address, account, self._wall())
        if verdict is _ANSWER:
            return packet[:2] + body
        return self._datagram(packet, address, verdict)

    def _by_family(self, packet: bytes) -> tuple[bytes, object] | None:
        """Return the cached response (without its id) to a similar packet, or None.

        A packet that differs from a valid fast-path query only in its first label is also valid.
        """
        if len(packet) <= HEADER:
            return None
        end = len(packet) - (TYPE_AND_CLASS + OPT_BYTES if packet[11] else TYPE_AND_CLASS)
        if end <= HEADER:
            return None
        key = packet[HEADER:end].lower()
        family = self._families.get(_family_key(packet, key, end))
        if (
            family is None
            or family.entries.get(key) is not None
            or family.zones.get(key) is not None
        ):
            return None
        question = packet[HEADER : end + TYPE_AND_CLASS]
        return family.head + question + family.rest, family.account

    def _datagram(self, packet: bytes, address: str, verdict: RateVerdict | None) -> bytes | None:
        query = parse_simple(packet)
        cacheable = query is not None and (query.edns is None or not query.edns.cookie)
        if query is None:
            if not self._has_time():
                self.unread += 1
                return None
            query = self._read(packet)
        if query is None:
            return None
        edns = query.edns
        verified = edns is not None and self._has_valid_cookie(edns.cookie, address)
        found = self._find_cached(query)
        account = query.qname.lower() if found is None else found.account
        if verified:
            verdict = _ANSWER
        elif verdict is None:
            verdict = self.rates.check(address, account, self._wall())
        if verdict is RateVerdict.NOTHING:
            return None
        if not isinstance(found, _CacheMiss):
            encoded = found
        else:
            # Skip encoding an answer that will not be sent, because it takes dnspython 300 us.
            encoded = self._encode(found, query) if verdict is _ANSWER else _TRUNCATED_ANSWER
        max_bytes = _PLAIN_PAYLOAD
        if edns is not None:
            max_bytes = min(max(edns.payload, _PLAIN_PAYLOAD), PAYLOAD)
        if query.qtype == ANY and not verified:
            # Prevent amplification: the response must not be larger than the query.
            max_bytes = len(packet)
        if verdict is not _ANSWER or encoded is None:
            return self.message(query, encoded, address, max_bytes, truncate=True)
        response = self.message(query, encoded, address, max_bytes)
        if cacheable:
            if encoded.zone is None:
                self._cache_packet(packet[2:], (response[2:], account))
            else:
                self._cache_family(packet, query, encoded, encoded.zone, max_bytes)
        return response

    def tcp(self, packet: bytes, address: str) -> bytes | None:
        """Return the response to a TCP message, None if there is none, or LATER."""
        query = parse_simple(packet)
        if query is None:
            if not self._has_time():
                return LATER
            query = self._read(packet)
        return None if query is None else self.answer(query, address)

    def answer(self, query: Query, address: str) -> bytes:
        """Return the response to a parsed query, without the size limits of UDP."""
        found = self._find_cached(query)
        encoded = self._encode(found, query) if isinstance(found, _CacheMiss) else found
        return self.message(query, encoded, address, MAX_MESSAGE_BYTES)

    # ---- Caching ----

    def _cache_packet(self, packet_key: bytes, answer: tuple[bytes, object]) -> None:
        """Cache an answer on its second use, because most queries occur only once."""
        digest = hash(packet_key)
        if digest not in self._seen:
            self._make_room(_SEEN_BYTES)
            self._seen.add(digest)
            return
        self._make_room(_PACKET_BYTES + 2 * len(packet_key) + len(answer[0]))
        self._packets[packet_key] = answer

    def _cache_family(
        self, packet: bytes, query: Query, encoded: EncodedAnswer, zone: Zone, max_bytes: int
    ) -> None:
        key = query.qname.lower()
        end = HEADER + len(key)
        packet_key = _family_key(packet, key, end)
        if packet_key in self._families:
            return
        # Without a cookie, the response does not depend on the address.
        response = self.message(query, encoded, "", max_bytes)
        head, rest = response[2:HEADER], response[end + TYPE_AND_CLASS :]
        self._make_room(_ANSWER_BYTES + len(packet_key) + len(response))
        self._families[packet_key] = _Family(
            head, rest, encoded.account, zone.entries, self._catalog.zones
        )

    def _cache_encoded(self, cache_key: _CacheKey, encoded: EncodedAnswer) -> None:
        names = len(cache_key[0]) + len(cache_key[1])
        self._make_room(_ANSWER_BYTES + names + len(encoded.body) + len(encoded.short_body))
        self._encoded[cache_key] = encoded

    def _make_room(self, size: int) -> None:
        """Count an entry of `size` bytes that is about to be cached."""
        if self._cached_bytes + size > MAX_CACHE_BYTES:
            self._clear_caches()
        self._cached_bytes += size

    def _clear_caches(self) -> None:
        self._packets.clear()
        self._families.clear()
        self._encoded.clear()
        self._seen.clear()
        self._cached_bytes = 0

    # ---- Query processing ----

    def _has_time(self) -> bool:
        """Return whether the time budget allows parsing a packet that missed the fast path."""
        now = int(self._wall() / _BUDGET_WINDOW)
        if now != self._slice:
            self._slice = now
            self._spent = 0.0
        return self._spent < _SLOW_PATH_BUDGET

    def _read(self, packet: bytes) -> Query | None:
        started = self._wall()
        self.slow_packets += 1
        query = parse_general(packet)
        self._spent += self._wall() - started
        return query

    def _has_valid_cookie(self, cookie: bytes, address: str) -> bool:
        return len(cookie) > CLIENT_BYTES and is_valid_cookie(
            self._secret, cookie, address.encode(), int(self._wall())
        )

    def _find_cached(self, query: Query) -> EncodedAnswer | _CacheMiss | None:
        """Return the cached answer to a query, or the information needed to build it.

        Return None if there is nothing to look up.
        """
        qname, qtype = query.qname, query.qtype
        if query.error or not qname:
            return None
        if query.qclass != IN or qtype in META_TYPES:
            return _REFUSED
        key = qname.lower()
        zone = self._catalog.find(key, qtype)
        if zone is None:
            return _NOT_AUTHORITATIVE
        if not zone.known:
            return _UNKNOWN
        place = zone.match(key)
        # All missing types of a name share one cached answer.
        type_missing = _lacks_type(place, key, qtype) or self._alias_lacks_type(place, qname, qtype)
        kind = 0 if type_missing else qtype
        cache_key = (zone.origin, place.key, kind, place.fit, len(qname))
        return self._encoded.get(cache_key) or _CacheMiss(
            zone, place, cache_key, account_of(place, qtype)
        )

    def _alias_lacks_type(self, place: Match, qname: bytes, qtype: int) -> bool:
        """Return whether an alias's final target lacks this type, making the answer shareable."""
        if place.fit is MatchKind.DNAME or qtype in (ANY, CNAME, DS) or place.entry.get(qtype):
            return False
        last = self._catalog.lookup_wire(qname, qtype).steps[-1].place
        return last.fit is MatchKind.CUT or (
            last.fit is not MatchKind.DNAME and not last.entry.get(qtype)
        )

    def _encode(self, miss: _CacheMiss, query: Query) -> EncodedAnswer:
        encoded, cacheable = encode_for_name(
            self._catalog, miss.zone, miss.place, query.qname, query.qtype
        )
        if cacheable:
            self._cache_encoded(miss.known, encoded)
        return encoded

    # ---- Message encoding ----

    def message(
        self,
        query: Query,
        encoded: EncodedAnswer | None,
        address: str,
        max_bytes: int,
        *,
        truncate: bool = False,
    ) -> bytes:
        """Return a response with these records, or a truncated one if they exceed `max_bytes`."""
        edns = query.edns
        opt = b""
        if edns is not None:
            opt = self._opt(query, edns, address, not_authoritative=encoded is _NOT_AUTHORITATIVE)
        question = b""
        if query.qname:
            question = (
                query.qname + query.qtype.to_bytes(2, "big") + query.qclass.to_bytes(2, "big")
            )
        room = max_bytes - HEADER - len(question)
        if edns is not None and len(opt) > room:
            # An ANY response cannot exceed the query's size, so the cookie is sent over TCP.
            opt = _opt(query.error, edns.dnssec_ok, not_authoritative=False, with_cookie=False)
        room -= len(opt)
        tsig = query.tsig if len(query.tsig) <= room else b""
        if encoded is None:
            flags, counts, body = query.error & 0xF, (0, 0, 0), b""
        else:
            flags, counts, body = encoded.flags, encoded.counts, encoded.body
            if len(body) > room:
                counts, body = encoded.short_counts, encoded.short_body
            if truncate or (body and len(body) > room):
                flags, counts, body = flags | _TC, (0, 0, 0), b""
        answers, authority, additional = counts
        additional += bool(opt) + bool(tsig)
        return b"".join(
            (
                query.ident,
                (query.flags | _QR | flags).to_bytes(2, "big"),
                bool(question).to_bytes(2, "big"),
                answers.to_bytes(2, "big"),
                authority.to_bytes(2, "big"),
                additional.to_bytes(2, "big"),
                question,
                body,
                opt,
                tsig,
            )
        )

    def _opt(self, query: Query, edns: Edns, address: str, *, not_authoritative: bool) -> bytes:
        """Return a response's OPT record (RFC 6891 6.1.2), with a cookie if the client sent one."""
        cookie = edns.cookie[:CLIENT_BYTES]
        opt = _opt(
            query.error,
            edns.dnssec_ok,
            not_authoritative=not_authoritative,
            with_cookie=bool(cookie),
        )
        if not cookie:
            return opt
        fresh_cookie = server_cookie(self._secret, cookie, address.encode(), int(self._wall()))
        return opt[: -CLIENT_BYTES - SERVER_BYTES] + cookie + fresh_cookie


def _lacks_type(place: Match, key: bytes, qtype: int) -> bool:
    """Return whether a query gets the answer that all missing types of its name share.

    That is the case if the name does not exist, is in another zone, or has neither this type nor a
    CNAME.
    """
    if place.fit is MatchKind.DNAME or qtype == ANY:
        return False
    if place.fit is MatchKind.CUT:
        return qtype != DS or len(place.key) < len(key)
    entry = place.entry
    return place.fit is MatchKind.MISSING or (entry.get(qtype) is None and entry.get(CNAME) is None)


@cache
def _opt(error: int, dnssec_ok: bool, *, not_authoritative: bool, with_cookie: bool) -> bytes:
    """Build an OPT record. Any cookie comes last, so that it can be replaced."""
    message = dns.message.QueryMessage(0)
    options: list[dns.edns.Option] = []
    if not_authoritative:
        # Distinguishes a lame delegation from an access list rejection, RFC 8914 4.21.
        options.append(dns.edns.EDEOption(dns.edns.EDECode.NOT_AUTHORITATIVE))
    if with_cookie:
        options.append(dns.edns.CookieOption(bytes(CLIENT_BYTES), bytes(SERVER_BYTES)))
    flags = int(dns.flags.EDNSFlag.DO) if dnssec_ok else 0
    message.use_edns(0, flags, PAYLOAD, options=options)
    message.set_rcode(dns.rcode.Rcode.make(error))
    return message.to_wire()[HEADER:]


def _family_key(packet: bytes, key: bytes, end: int) -> bytes:
    """Return a cache key: the packet with its name lowercased, minus the ID and first label.

    `key` is the lowercase name, which ends at offset `end`. The length of the first label is
    included.
    """
    return packet[2 : HEADER + 1] + key[key[0] + 1 :] + packet[end:]
