"""Transfers and NOTIFY, with dnspython as the secondary."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Iterable
from dataclasses import replace
from typing import Any

import dns.asyncquery
import dns.message
import dns.opcode
import dns.rcode
import dns.rrset
import dns.tsig
import dns.zone
import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns import server as wire_server
from smartgw_dns.dnssec.signing import WEEK
from smartgw_dns.respond import Responder, Transfer
from smartgw_dns.server import Server, bind
from smartgw_dns.transfers import contents, notifier
from smartgw_dns.transfers.primary import MAX_CONCURRENT_TRANSFERS, Primary, Secondary, TsigExchange
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.edits import Change, EditRefused, edit
from smartgw_dns.zones.records import read_rrset
from smartgw_dns.zones.zone import Zone
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.dns.signed_zones import SIGNING, signed
from tests.support.dns.zones import ORIGIN, changes, try_change, wire, zone
from tests.support.state_stores import until

ZONE_SECONDARY = Secondary("ours", bytes(32), zones=frozenset({ORIGIN}))
CATALOG_SECONDARY = Secondary(
    "other", b"x" * 32, zones=frozenset({wire("*.z.")}), catalog=wire("cat.")
)
LARGE_ZONE = zone(f"$GENERATE 1-400 n$ TXT {'x' * 200}\n")


class Rig:
    """A primary server for the zone `z.`, whose clock runs `ahead` seconds fast."""

    def __init__(self, first: Zone) -> None:
        self.ahead = 0
        self.responder = Responder(bytes(32), 0, lambda: next(self._ticks))
        # Each packet falls into a new time slice, however slow the machine is.
        self._ticks = itertools.count()
        self.primary = Primary(
            self.responder, (ZONE_SECONDARY, CATALOG_SECONDARY), lambda: time.time() + self.ahead
        )
        self.responder.signed = self.primary
        self.put(first)

    def put(self, version: Zone) -> None:
        self.zone = version
        self.responder.catalog = self.responder.catalog.changed([version])
        self.primary.record_version(ORIGIN)

    def write(self) -> None:
        self.put(edit(self.zone, [read_rrset("n99.z.", "TXT", 60, [str(self.zone.serial)])]))

    def begin(self, query: dns.message.Message) -> Transfer:
        transfers: list[Transfer] = []
        answer = self.responder.tcp(query.to_wire(), "::1", transfers.append)
        return transfers[0] if transfers else iter([answer])

    def first(self, query: dns.message.Message) -> dns.message.Message:
        return dns.message.from_wire(next(filter(None, self.begin(query))), keyring=False)

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[int]:
        server = Server(self.responder, [bind("127.0.0.1", 0)])
        await server.start()
        yield server.addresses[0][1]
        await server.stop()


def request(
    key: dns.tsig.Key | None = ZONE_SECONDARY.key, serial: int | None = None, name: str = "z."
) -> dns.message.Message:
    query = dns.message.make_query(name, "AXFR" if serial is None else "IXFR")
    if serial is not None:
        query.authority = [dns.rrset.from_text(name, 0, "IN", "SOA", f". . {serial} 0 0 0 0")]
    if key is not None:
        query.use_tsig(key)
    return query


def lines(messages: Iterable[bytes | None]) -> list[str]:
    parsed = (dns.message.from_wire(m, keyring=False, one_rr_per_rrset=True) for m in messages if m)
    return [str(rrset) for message in parsed for rrset in message.answer]


@pytest.mark.parametrize(
    ("key", "ahead", "rcode", "error", "is_signed"),
    [
        (None, 0, "REFUSED", None, False),
        (CATALOG_SECONDARY.key, 0, "REFUSED", 0, True),
        (replace(ZONE_SECONDARY, name="unknown").key, 0, "NOTAUTH", dns.rcode.BADKEY, False),
        (replace(ZONE_SECONDARY, algorithm="hmac-sha1").key, 0, "NOTAUTH", dns.rcode.BADKEY, False),
        (replace(ZONE_SECONDARY, secret=b"wrong").key, 0, "NOTAUTH", dns.rcode.BADSIG, False),
        (replace(ZONE_SECONDARY, secret=b"wrong").key, 900, "NOTAUTH", dns.rcode.BADSIG, False),
        (ZONE_SECONDARY.key, 900, "NOTAUTH", dns.rcode.BADTIME, True),
    ],
)
def test_unauthenticated_clients_get_no_zone_data(
    key: dns.tsig.Key | None, ahead: int, rcode: str, error: int | None, is_signed: bool
) -> None:
    """A missing, foreign or wrong key, or a stale time, gets only the RFC 8945 error."""
    rig = Rig(LARGE_ZONE)
    rig.ahead = ahead
    datagram = rig.responder.udp(request(key, 0).to_wire(), "::1") or b""
    for answer in (rig.first(request(key)), dns.message.from_wire(datagram, keyring=False)):
        actual = dns.rcode.to_text(answer.rcode()), answer.tsig_error, bool(answer.mac)
        assert actual == (rcode, error, is_signed)
        assert answer.answer == answer.authority == answer.additional == []


def test_a_damaged_request_raises_nothing() -> None:
    """Changing any octet gets the request rejected, unless TSIG does not cover that octet."""
    rig, packet = Rig(zone("")), request(serial=0).to_wire()
    transfers: list[Transfer] = []
    for at, bits in itertools.product(range(len(packet)), (0x01, 0xC0)):
        damaged = packet[:at] + bytes([packet[at] ^ bits]) + packet[at + 1 :]
        rig.responder.tcp(damaged, "::1", transfers.append)
    assert len(transfers) == 2 * (2 + 4)  # the id, and the TTL of the TSIG record


def test_a_flood_leaves_time_for_secondaries() -> None:
    """Unauthenticated clients exhaust the slow-path budget, but not that of secondaries."""
    clock = iter([0.0, 0.0, 0.11])
    responder = Responder(bytes(32), 0, lambda: next(clock, 0.11))
    known = replace(ZONE_SECONDARY, addresses=(("::2", 53),))
    primary = responder.signed = Primary(responder, [known], time.time)
    packet = request(replace(ZONE_SECONDARY, secret=b"wrong").key, 0).to_wire()
    assert responder.udp(packet, "::1")
    assert primary.refusals == {}
    assert not responder.udp(packet, "::1")
    assert responder.udp(packet, "::2")
    assert primary.refusals == {known: "BADSIG"}


@pytest.mark.parametrize("secret", [ZONE_SECONDARY.secret, b"wrong"])
def test_forged_signatures_use_up_the_slow_path_budget(
    secret: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Verification costs ten times as much as parsing. Valid signatures block no client."""
    now = [0.0]

    def slow_verify(*args: Any) -> TsigExchange:
        now[0] += 0.11
        return TsigExchange(*args)

    monkeypatch.setattr("smartgw_dns.transfers.primary.TsigExchange", slow_verify)
    responder = Responder(bytes(32), 0, lambda: now[0])
    responder.catalog = ZoneCatalog.of([zone("")])
    responder.signed = Primary(responder, [ZONE_SECONDARY], time.time)
    packet = request(replace(ZONE_SECONDARY, secret=secret).key, 0).to_wire()
    assert responder.udp(packet, "::1")
    assert bool(responder.udp(packet, "::1")) == (secret == ZONE_SECONDARY.secret)


def test_another_algorithm_does_not_reach_dnspython(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unauthenticated packet with 126 labels in its algorithm name used to take 5 ms."""
    monkeypatch.delattr("smartgw_dns.transfers.primary.TsigExchange")
    responder, known = Rig(zone("")).responder, replace(ZONE_SECONDARY, addresses=(("::2", 53),))
    primary = responder.signed = Primary(responder, [known], time.time)
    assert responder.udp(
        request(replace(ZONE_SECONDARY, algorithm="hmac-sha1").key).to_wire(), "::2"
    )
    assert primary.refusals == {known: "BADKEY"}


def test_a_transfer_is_a_consistent_snapshot() -> None:
    """Concurrent writes affect neither a transfer nor another that shares its messages."""
    rig = Rig(LARGE_ZONE)
    expected = lines(rig.begin(request()))
    first, second = rig.begin(request()), rig.begin(request())
    head = next(filter(None, first))
    rig.write()
    assert lines(second) == lines([head, *first]) == expected != lines(rig.begin(request()))


def test_the_last_ten_versions_are_transferred_incrementally() -> None:
    """An older serial gets the full zone, and the current serial gets only the SOA."""
    rig = Rig(LARGE_ZONE)
    for _ in range(11):
        rig.write()
    sizes = [len(lines(rig.begin(request(serial=serial)))) for serial in (1, 2, 11, 12, 13)]
    assert sizes == [403, 6, 6, 1, 1]


@given(st.lists(changes(), max_size=16), st.integers(0, 10))
def test_an_ixfr_produces_the_next_signed_version(steps: list[Change], cut: int) -> None:
    """Applying an IXFR yields the same zone that a restarted gateway would sign."""
    plain = zone("a.b A 192.0.2.1\n")
    versions = [signed(plain)]
    for step in steps:
        with contextlib.suppress(EditRefused):
            versions.append(signed(try_change(plain, step), versions[-1]))
            plain = try_change(plain, step)
    old, new = versions[min(cut, len(versions) - 1)], versions[-1]
    soa, *rest, _ = itertools.chain(*contents.incremental(old, new))
    at = rest.index(soa, 1)
    deleted, added, old_records, expected = (
        {record.lower() for record in itertools.chain(*chunks)}
        for chunks in (
            [rest[:at]],
            [rest[at:]],
            contents.full_transfer(old),
            contents.full_transfer(signed(plain)),
        )
    )
    assert deleted <= old_records
    assert old_records - deleted | added == expected


def test_no_refresh_outlives_the_signatures() -> None:
    """Transfers stop once the SOA EXPIRE time would outlast the unrenewed signatures."""
    stale = replace(SIGNING, renewed=SIGNING.renewed - 3 * WEEK)
    assert Rig(signed(zone(""), None, stale)).first(request(serial=1)).rcode() == dns.rcode.SERVFAIL


def test_a_catalog_lists_only_the_zones_of_its_key() -> None:
    """No other key may read the catalog."""
    rig = Rig(zone(""))
    assert rig.primary.list_zones({ORIGIN: True, wire("a.z."): True}, 7) == [CATALOG_SECONDARY]
    assert rig.primary.list_zones({wire("a.z."): True}, 8) == []
    listed = lines(rig.begin(request(CATALOG_SECONDARY.key, name="cat.")))
    assert [line.split()[-1] for line in listed if " PTR " in line] == ["a.z."]
    assert rig.first(request(name="cat.")).rcode() == dns.rcode.REFUSED


async def test_transfers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Transfers are limited in duration and in number per key."""
    rig, copy = Rig(LARGE_ZONE), dns.zone.Zone("z.")
    running = [rig.begin(request()) for _ in range(MAX_CONCURRENT_TRANSFERS)]
    assert rig.first(request()).rcode() == dns.rcode.SERVFAIL
    running.pop()
    async with rig.serving() as port:
        for _ in range(2):
            await dns.asyncquery.inbound_xfr("127.0.0.1", copy, request(), port)
        assert len(copy.nodes) == 401
        monkeypatch.setattr(wire_server, "TRANSFER_SECONDS", -1)
        with pytest.raises((EOFError, ConnectionError)):
            await dns.asyncquery.inbound_xfr("127.0.0.1", copy, request(), port)


async def test_notify_is_retried_until_the_secondary_has_the_zone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Retries back off, and a standby gateway does not notify an up-to-date secondary."""
    for name, seconds in (("FIRST_PAUSE", 0.01), ("STANDBY", 0.01), ("MAX_PAUSE", 0.06)):
        monkeypatch.setattr(notifier, name, seconds)
    monkeypatch.setattr(notifier, "_RESPONSE_TIMEOUT", 50)
    primary_rig, secondary_rig = Rig(zone("")), Rig(zone(""))
    async with secondary_rig.serving() as port:
        zone_notifier = notifier.Notifier(
            ZONE_SECONDARY, ("127.0.0.1", port), None, lambda _: primary_rig.zone, asyncio.Lock()
        )
        task = asyncio.create_task(zone_notifier.run())
        zone_notifier.changed(ORIGIN, first=False)
        await until(lambda: not zone_notifier.behind)
        assert zone_notifier.sent == 0
        primary_rig.write()
        zone_notifier.changed(ORIGIN, first=True)
        await until(lambda: zone_notifier.sent > 4)
        assert (zone_notifier.copies[ORIGIN].serial, zone_notifier.copies[ORIGIN].pause) == (
            1,
            0.06,
        )
        assert zone_notifier.lag > 0.1
        secondary_rig.write()
        await until(lambda: not zone_notifier.behind)
        await cancel_and_wait(task)
