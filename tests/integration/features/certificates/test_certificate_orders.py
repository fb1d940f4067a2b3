"""Tests for when certificates are ordered: failures, CAA records and DNS challenges."""

import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import dns.flags
import dns.message
import dns.rdatatype
import dns.rrset
import pytest

from smartgw.features.certificates.acme import dns_challenge
from smartgw.features.certificates.acme.dns_challenge import DnsChallengePublisher
from smartgw.features.certificates.acme.order_lease import PreflightFailed
from smartgw.features.certificates.acme.preflight import PreflightChecks
from smartgw.features.certificates.data.records import CertificateRecord
from smartgw.features.dns.service import Nameserver
from smartgw_certs.caa import CaaIssuer, CaaVerdict
from smartgw_certs.schedule import DAY, HOUR, NextAction, RetryDecision
from smartgw_dns.authority import NameServerClient
from smartgw_dns.update import UpdatedZone
from smartgw_dns.zones.catalog import ZoneCatalog
from tests.support.dns import zones
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.dns.servers import KEY_NAME, SECRET, DynamicKnot

NOW = 1_800_000_000
ACCOUNT = "https://authority.example/acct/17"


@pytest.mark.parametrize("seconds_left", [HOUR, DAY, 30 * DAY])
def test_a_name_fails_at_most_four_times_per_hour(seconds_left: int) -> None:
    """CAs block clients that fail more often, so the limit holds even close to expiry."""
    record = CertificateRecord(("a.test",), "chain", id="x", not_after=NOW + seconds_left)
    now, failed = NOW, []
    while now < NOW + seconds_left:
        now = record.next_at(now)
        failed.append(now)
        record = record.failed("unauthorized", RetryDecision(NextAction.RETRY_LATER), now)
        if len(failed) % 7 == 0:  # an operator requests a renewal
            record = CertificateRecord(
                record.names, recent_failures=record.recent_failures, renewal_requested=True
            )
    assert len(failed) > 3
    assert all(later - first >= HOUR for first, later in zip(failed, failed[4:], strict=False))


@pytest.mark.parametrize("names", [40, pytest.param(1_000, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("lifetime", "outage_days"), [(90 * DAY, 10), (47 * DAY, 10), (160 * HOUR, 3)]
)
def test_a_certificate_stays_valid_throughout_a_simulated_year(
    lifetime: int, outage_days: int, names: int
) -> None:
    """The CA has long outages, rate limits, rejections, delays and urgent renewals."""

    def answer(day: float) -> RetryDecision | None:
        if day % 100 < outage_days:
            return RetryDecision(NextAction.PAUSE_ALL)
        if 20 <= day % 100 < 21.5:
            return RetryDecision(NextAction.RETRY_LATER, 34 * HOUR)
        return RetryDecision(NextAction.RETRY_LATER) if 40 <= day % 100 < 41 else None

    orders = 0
    for number in range(names):
        record, now, backoff = CertificateRecord(("a.test",)), NOW + 15 * DAY, 60
        while now < NOW + 365 * DAY:
            now = record.next_at(now)
            consequence = answer((now - NOW) / DAY)
            now += 600 if 50 <= (now - NOW) / DAY % 100 < 60 else 0
            orders += 1
            if consequence is not None and not consequence.failed:
                now, backoff = now + backoff, min(3_600, 2 * backoff)
                continue
            assert not record.chain or now < record.not_after
            if consequence is not None:
                record = record.failed("unauthorized", consequence, now)
                continue
            backoff = 60
            in_the_past = (now - HOUR, now - 1_800) if 60 * DAY < now - NOW < 63 * DAY else (0, 0)
            record = CertificateRecord(
                record.names,
                "chain",
                "",
                f"{number}.{now}",
                now - HOUR,
                now + lifetime,
                window=in_the_past,
                recent_failures=record.recent_failures,
                issued_at=(*(at for at in record.issued_at if at > now - 7 * DAY), now)[-5:],
            )
    assert orders / names < 1_000


def _caa(query: dns.message.Message) -> dns.message.Message:
    """Answer as the DNS server of example.com, whose apps are below a CNAME."""
    answer = dns.message.make_response(query, recursion_available=True)
    records = {
        "example.com.": ("CAA", '0 issue "authority.example; accounturi=' + ACCOUNT + '"'),
        "shop.example.com.": ("CNAME", "shops.example.net."),
        "other.example.com.": ("CAA", '0 issue ";"'),
    }
    queried = query.question[0].name
    if (values := records.get(queried.to_text())) is not None:
        answer.answer.append(dns.rrset.from_text(queried, 60, "IN", *values))
    return answer


@pytest.fixture
def resolver() -> Iterator[Resolver]:
    server = Resolver(_caa)
    yield server
    server.close()


@pytest.mark.parametrize(
    ("name", "account", "verdict"),
    [
        ("shop.example.com", ACCOUNT, CaaVerdict.ALLOWED),
        ("shop.example.com", f"{ACCOUNT}0", CaaVerdict.FORBIDDEN),
        ("other.example.com", ACCOUNT, CaaVerdict.FORBIDDEN),
        ("example.net", f"{ACCOUNT}0", CaaVerdict.ALLOWED),
    ],
)
async def test_caa_is_evaluated_as_a_ca_would(
    resolver: Resolver, name: str, account: str, verdict: CaaVerdict
) -> None:
    """The lookup climbs from the name and continues past a CNAME without CAA records.

    A record that names a different account would fail the order (denoland/deploy_feedback 670).
    """
    authority = NameServerClient(ZoneCatalog, [resolver.address], lambda _: None)
    precheck = PreflightChecks(authority, lambda _: None, lambda: 80)
    question = CaaIssuer(("authority.example",), account, "http-01")
    assert await precheck.caa(name, question) is verdict


def _resolve_to_loopback(query: dns.message.Message) -> dns.message.Message:
    """Answer as a resolver that knows one name server, on loopback."""
    answer = dns.message.make_response(query, recursion_available=True)
    queried = query.question[0]
    values = {"NS": "ns.example.com.", "A": "127.0.0.1"}
    kind = dns.rdatatype.to_text(queried.rdtype)
    if kind in values:
        answer.answer.append(dns.rrset.from_text(queried.name, 60, "IN", kind, values[kind]))
    return answer


async def test_servers_that_share_an_address_are_queried_once() -> None:
    """Name servers that share an address are queried once, so a zone cannot flood them."""
    questions: list[dns.message.Message] = []

    def count(query: dns.message.Message) -> dns.message.Message:
        questions.append(query)
        return respond_nxdomain(query)

    names = [f"ns{number}.example.com" for number in range(13)]

    def resolve(query: dns.message.Message) -> dns.message.Message:
        answer = _resolve_to_loopback(query)
        if query.question[0].rdtype == dns.rdatatype.NS:
            servers = (f"{name}." for name in names)
            answer.answer = [dns.rrset.from_text("example.com.", 60, "IN", "NS", *servers)]
        return answer

    resolver, server = Resolver(resolve), Resolver(count)
    authority = NameServerClient(
        ZoneCatalog, [resolver.address], lambda _: None, port=server.address[1]
    )
    answers = (await authority.query("example.com", "TXT", "example.com")).servers
    resolver.close()
    server.close()
    assert {name: server_answer.rcode for name, server_answer in answers.items()} == dict.fromkeys(
        names, "NXDOMAIN"
    )
    assert len(questions) == 1


@pytest.mark.extended
async def test_a_zone_at_another_server_is_updated() -> None:
    """The update uses RFC 2136, and the CA is notified once all servers have all values."""
    zone = "@ 60 SOA ns root 1 60 60 60 60\n@ 60 NS ns\nns 60 A 127.0.0.1\n"
    resolver = Resolver(_resolve_to_loopback)
    async with DynamicKnot({"example.com.": zone}) as primary:
        authority = NameServerClient(
            ZoneCatalog, [resolver.address], lambda _: None, port=primary.port
        )
        nameserver = cast(Nameserver, SimpleNamespace(zones=SimpleNamespace(catalog=ZoneCatalog())))
        updated = UpdatedZone("example.com", ("127.0.0.1", primary.port), KEY_NAME, SECRET)
        proofs = DnsChallengePublisher(lambda: nameserver, authority, lambda: [updated])
        challenge_name = await proofs.record_name("shop.example.com")
        assert challenge_name == "_acme-challenge.shop.example.com"
        assert not (await proofs.publish(challenge_name, ["one", "two"])).lagging
        result = await authority.query(challenge_name, "TXT", "example.com")
        assert [sorted(server_answer.texts) for server_answer in result.servers.values()] == [
            [b"one", b"two"]
        ]
        await proofs.put(challenge_name, ())
        result = await authority.query(challenge_name, "TXT", "example.com")
        assert [server_answer.texts for server_answer in result.servers.values()] == [()]
        updated = replace(updated, secret=SECRET[::-1])
        with pytest.raises(PreflightFailed, match=r"^dns_update: "):
            await proofs.put(challenge_name, ["one"])
    resolver.close()


@pytest.mark.extended
@pytest.mark.parametrize("hosted", [True, False], ids=["hosted", "external"])
async def test_a_challenge_that_would_hide_cname_targets_is_refused(*, hosted: bool) -> None:
    """A record under verify.BASE stops *.BASE from matching there (RFC 4592)."""
    bases = ["ready.example.com", "ipv4.example.com", "ipv6.example.com"]
    records = "*.ready A 192.0.2.1\n*.verify.ready A 192.0.2.1\n"
    records += "*.ipv4 A 192.0.2.1\n*.ipv6 AAAA 2001:db8::1\n"
    catalog = ZoneCatalog.of([zones.zone(records, "example.com.")] if hosted else [])
    resolver = Resolver(_resolve_to_loopback)
    async with DynamicKnot({"example.com.": f"$TTL 60\n{zones.SOA}{zones.NS}{records}"}) as primary:
        authority = NameServerClient(
            lambda: catalog, [resolver.address], lambda _: None, port=primary.port
        )
        proofs = DnsChallengePublisher(lambda: cast(Nameserver, None), authority)

        async def error(labels: str) -> str:
            return await proofs.shadowing_error(f"{labels}.example.com", bases)

        assert await error("token.acme.verify.ready") == ""
        assert await error("_acme-challenge.ipv4") == ""
        assert "create *.verify.ipv4.example.com" in await error("token.acme.verify.ipv4")
        assert "create *.verify.ipv6.example.com" in await error("token.acme.verify.ipv6")
        unanswered = await proofs.shadowing_error("token.acme.verify.example.net", ["example.net"])
        assert unanswered.startswith("no_answer: ")
    resolver.close()


async def test_a_customer_can_delegate_challenges_only_to_its_own_target() -> None:
    """Publishing a challenge replaces the TXT records of its name, and hides a wildcard."""
    own = "token.acme.verify.example.com"
    records = (
        f"_acme-challenge.own CNAME {own}.\n"
        "_acme-challenge.mail CNAME _dmarc.example.com.\n"
        "_acme-challenge.rival CNAME other.acme.verify.example.com.\n"
    )
    catalog = ZoneCatalog.of([zones.zone("", "example.com."), zones.zone(records, "example.net.")])
    nameserver = cast(Nameserver, SimpleNamespace(zones=SimpleNamespace(catalog=catalog)))
    resolver = NameServerClient(lambda: catalog, [], lambda _: None)
    proofs = DnsChallengePublisher(lambda: nameserver, resolver)

    assert await proofs.record_name("own.example.net", own) == own
    assert await proofs.record_name("shop.example.net", own) == "_acme-challenge.shop.example.net"
    assert await proofs.record_name("mail.example.net", own) is None
    assert await proofs.record_name("rival.example.net", own) is None
    # The operator's base domains may delegate to any name.
    assert await proofs.record_name("mail.example.net") == "_dmarc.example.com"


async def test_the_ca_is_notified_after_the_last_name_server_has_the_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The CA is notified only after every name server has the record.

    Otherwise the CA may query a lagging server and fail (acme-dns-certbot 26).
    """
    monkeypatch.setattr(dns_challenge, "PROPAGATION_SECONDS", 0.0)
    monkeypatch.setattr(dns_challenge, "put_txt", AsyncMock())
    servers = {"ns1.example.com.": "127.0.0.1", "ns2.example.com.": "127.0.0.77"}

    def delegate(query: dns.message.Message) -> dns.message.Message:
        answer = dns.message.make_response(query, recursion_available=True)
        name, kind = query.question[0].name, dns.rdatatype.to_text(query.question[0].rdtype)
        values = {"NS": [*servers], "A": [servers.get(name.to_text(), "")]}.get(kind)
        if values:
            answer.answer.append(dns.rrset.from_text(name, 60, "IN", kind, *values))
        return answer

    def answer_without_record(query: dns.message.Message) -> dns.message.Message:
        answer = dns.message.make_response(query)
        answer.flags |= dns.flags.AA
        return answer

    def answer_with_record(query: dns.message.Message) -> dns.message.Message:
        answer = answer_without_record(query)
        answer.answer.append(dns.rrset.from_text(query.question[0].name, 60, "IN", "TXT", "one"))
        return answer

    lagging_responses = [
        answer_without_record,
        answer_without_record,
        answer_with_record,
        answer_without_record,
    ]
    resolver, first = Resolver(delegate), Resolver(answer_with_record)
    port = first.address[1]
    second = Resolver(
        lambda query: lagging_responses.pop(0)(query), (servers["ns2.example.com."], port)
    )
    authority = NameServerClient(ZoneCatalog, [resolver.address], lambda _: None, port=port)
    nameserver = cast(Nameserver, SimpleNamespace(zones=SimpleNamespace(catalog=ZoneCatalog())))
    zone = UpdatedZone("example.com", first.address, KEY_NAME, SECRET)
    proofs = DnsChallengePublisher(lambda: nameserver, authority, lambda: [zone])
    assert not (await proofs.publish("_acme-challenge.example.com", ["one"])).lagging
    assert len(lagging_responses) == 1
    monkeypatch.setattr(dns_challenge, "_UPDATE_SECONDS", 0.0)
    visible = await proofs.publish("_acme-challenge.example.com", ["one"])
    assert visible.lagging == ["ns2.example.com"]
    for server in (resolver, first, second):
        server.close()


@pytest.mark.extended
def test_acme_modules_are_imported_only_when_needed() -> None:
    """Only gateways that order load the ACME client, and workers parse no certificates."""
    code = "import sys, {}; sys.exit(bool({} & {{*sys.modules}}))"
    for module, heavy in (
        ("smartgw.app", {"acme", "josepy"}),
        ("smartgw.proxy.worker.main", {"acme", "josepy", "cryptography.x509"}),
    ):
        subprocess.run([sys.executable, "-c", code.format(module, heavy)], check=True)
