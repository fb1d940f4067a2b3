"""Tests for when certificates are ordered: rate limits and CAA records (contract 9.2)."""

import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import cast

import dns.message
import dns.rdatatype
import dns.rrset
import pytest

from smartgw.features.certificates.acme import dns_challenge
from smartgw.features.certificates.acme.attempt import PreflightChecks
from smartgw.features.certificates.acme.dns_challenge import DnsChallengePublisher
from smartgw.features.certificates.acme.order_lease import PreflightFailed
from smartgw.features.certificates.acme.orders import RecentOrders
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.features.dns.service import Nameserver
from smartgw_certs.admission import ChallengeType, Obstacle, OrderCandidate, RateLimitUsage, admit
from smartgw_certs.caa import CaaIssuer, CaaVerdict
from smartgw_certs.schedule import DAY, HOUR, NextAction, RetryDecision
from smartgw_dns.authority import NameServerClient
from smartgw_dns.update import UpdatedZone
from smartgw_dns.zones.catalog import Catalog
from tests.support.dns.resolvers import Resolver, missing
from tests.support.dns.servers import KEY_NAME, SECRET, UpdatedKnot

NOW = 1_800_000_000
ACCOUNT = "https://authority.example/acct/17"


@pytest.mark.parametrize("left", [HOUR, DAY, 30 * DAY])
def test_a_name_fails_four_times_an_hour_at_most(left: int) -> None:
    """9.2: CAs block clients that fail more often, so the limit holds even close to expiry."""
    record = CertificateRecord(("a.test",), "chain", id="x", not_after=NOW + left)
    now, failed = NOW, []
    while now < NOW + left:
        now = record.next_at(now)
        failed.append(now)
        record = record.failed("unauthorized", RetryDecision(NextAction.RETRY_LATER), now)
        if len(failed) % 7 == 0:  # an operator requests a renewal
            record = CertificateRecord(record.names, lately=record.lately, wanted=True)
    assert len(failed) > 3
    assert all(later - first >= HOUR for first, later in zip(failed, failed[4:], strict=False))


@pytest.mark.parametrize("names", [40, pytest.param(1_000, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("life", "away"), [(90 * DAY, 10), (47 * DAY, 10), (160 * HOUR, 3)])
def test_a_year_without_a_minute_without_a_certificate(life: int, away: int, names: int) -> None:
    """9.3: the CA has long outages, rate limits, rejections, delays and urgent renewals."""

    def answer(day: float) -> RetryDecision | None:
        if day % 100 < away:
            return RetryDecision(NextAction.PAUSE_ALL)
        if 20 <= day % 100 < 21.5:
            return RetryDecision(NextAction.RETRY_LATER, 34 * HOUR)
        return RetryDecision(NextAction.RETRY_LATER) if 40 <= day % 100 < 41 else None

    orders = 0
    for number in range(names):
        record, now, resting = CertificateRecord(("a.test",)), NOW + 15 * DAY, 60
        while now < NOW + 365 * DAY:
            now = record.next_at(now)
            follows = answer((now - NOW) / DAY)
            now += 600 if 50 <= (now - NOW) / DAY % 100 < 60 else 0
            orders += 1
            if follows is not None and not follows.failed:
                now, resting = now + resting, min(3_600, 2 * resting)
                continue
            assert not record.chain or now < record.not_after
            if follows is not None:
                record = record.failed("unauthorized", follows, now)
                continue
            resting = 60
            in_the_past = (now - HOUR, now - 1_800) if 60 * DAY < now - NOW < 63 * DAY else (0, 0)
            record = CertificateRecord(
                record.names,
                "chain",
                "",
                f"{number}.{now}",
                now - HOUR,
                now + life,
                window=in_the_past,
                lately=record.lately,
                issues=(*(at for at in record.issues if at > now - 7 * DAY), now)[-5:],
            )
    assert orders / names < 1_000


def test_limits_count_what_the_registered_domain_had() -> None:
    """9.2: a CA limits certificates both per registered domain and per name."""
    recent = RecentOrders()
    for name in ("a.example.co.uk", "*.b.example.co.uk", "other.co.uk"):
        recent.track(CertificateRecord((name,), issues=(NOW - 6 * DAY, NOW - HOUR)), NOW)
    recent.track(CertificateRecord(("old.example.co.uk",), issues=(NOW - 8 * DAY,)), NOW)
    assert recent.usage("a.example.co.uk", NOW) == RateLimitUsage(3, 4, 2)


def test_a_tenant_cannot_use_up_the_orders_of_the_account() -> None:
    """9.2: the counts come from stored records, so they outlast the domain and a restart."""
    recent = RecentOrders()

    def order(name: str, tenant: str) -> bool:
        verdict = admit(
            OrderCandidate(name, served=True, retired=False, next_at=0),
            NOW,
            enabled=True,
            others=(),
            usable_types=[ChallengeType.HTTP],
            caa=[ChallengeType.HTTP],
            usage=recent.usage(name, NOW, tenant),
        )
        if verdict is not Obstacle.LIMITS:
            stored = CertificateRecord((name,), lately=(NOW,), tenant=tenant).encode()
            recent.track(CertificateRecord.decode(certificate_key(name), stored), NOW)
        return verdict is not Obstacle.LIMITS

    assert sum(order(f"noisy{number}.com", "noisy") for number in range(300)) == 120
    assert order("quiet.com", "quiet")
    assert sum(order(f"platform{number}.com", "") for number in range(300)) == 119


def _caa(query: dns.message.Message) -> dns.message.Message:
    """Answer as the DNS server of example.com, whose apps are below a CNAME."""
    answer = dns.message.make_response(query, recursion_available=True)
    records = {
        "example.com.": ("CAA", '0 issue "authority.example; accounturi=' + ACCOUNT + '"'),
        "shop.example.com.": ("CNAME", "shops.example.net."),
        "other.example.com.": ("CAA", '0 issue ";"'),
    }
    asked = query.question[0].name
    if (found := records.get(asked.to_text())) is not None:
        answer.answer.append(dns.rrset.from_text(asked, 60, "IN", *found))
    return answer


@pytest.fixture
def resolver() -> Iterator[Resolver]:
    made = Resolver(_caa)
    yield made
    made.close()


@pytest.mark.parametrize(
    ("name", "account", "verdict"),
    [
        ("shop.example.com", ACCOUNT, CaaVerdict.ALLOWED),
        ("shop.example.com", f"{ACCOUNT}0", CaaVerdict.FORBIDDEN),
        ("other.example.com", ACCOUNT, CaaVerdict.FORBIDDEN),
        ("example.net", f"{ACCOUNT}0", CaaVerdict.ALLOWED),
    ],
)
async def test_caa_is_read_as_the_authority_does(
    resolver: Resolver, name: str, account: str, verdict: CaaVerdict
) -> None:
    """9.2: the lookup climbs from the name and continues past a CNAME without CAA records.

    A record that names a different account would fail the order (denoland/deploy_feedback 670).
    """
    authority = NameServerClient(Catalog, [resolver.address], lambda _: None)
    looks = PreflightChecks(authority, lambda _: None, lambda: 80)
    question = CaaIssuer(("authority.example",), account, "http-01")
    assert await looks.caa(name, question) is verdict


def _leading_here(query: dns.message.Message) -> dns.message.Message:
    """Answer as a resolver that knows one name server, on loopback."""
    answer = dns.message.make_response(query, recursion_available=True)
    asked = query.question[0]
    found = {"NS": "ns.example.com.", "A": "127.0.0.1"}
    kind = dns.rdatatype.to_text(asked.rdtype)
    if kind in found:
        answer.answer.append(dns.rrset.from_text(asked.name, 60, "IN", kind, found[kind]))
    return answer


async def test_server_names_with_one_address_cost_one_question() -> None:
    """7.6: a zone could otherwise fill the queue of a name server that other tenants use too."""
    questions: list[dns.message.Message] = []

    def count(query: dns.message.Message) -> dns.message.Message:
        questions.append(query)
        return missing(query)

    resolver, server = Resolver(_leading_here), Resolver(count)
    authority = NameServerClient(
        Catalog, [resolver.address], lambda _: None, port=server.address[1]
    )
    names = [f"ns{number}.example.com" for number in range(13)]
    answers = await authority.query_servers(names, "example.com", "TXT")
    resolver.close()
    server.close()
    assert {name: one.rcode for name, one in answers.items()} == dict.fromkeys(names, "NXDOMAIN")
    assert len(questions) == 1


async def test_a_zone_at_another_server_is_updated() -> None:
    """9.1: the update uses RFC 2136, and the CA is notified once all servers have all values."""
    zone = "@ 60 SOA ns root 1 60 60 60 60\n@ 60 NS ns\nns 60 A 127.0.0.1\n"
    resolver = Resolver(_leading_here)
    async with UpdatedKnot({"example.com.": zone}) as primary:
        authority = NameServerClient(Catalog, [resolver.address], lambda _: None, port=primary.port)
        ours = cast(Nameserver, SimpleNamespace(zones=SimpleNamespace(catalog=Catalog())))
        updated = UpdatedZone("example.com", ("127.0.0.1", primary.port), KEY_NAME, SECRET)
        proofs = DnsChallengePublisher(lambda: ours, authority, lambda: [updated])
        place = await proofs.record_name("shop.example.com")
        assert place == "_acme-challenge.shop.example.com"
        await proofs.put(place, ["one", "two"])
        await proofs.wait_until_visible(place, ["one", "two"])
        told = await authority.query(place, "TXT", "example.com")
        assert [sorted(said.texts) for said in told.servers.values()] == [[b"one", b"two"]]
        await proofs.put(place, ())
        told = await authority.query(place, "TXT", "example.com")
        assert [said.texts for said in told.servers.values()] == [()]
        updated = replace(updated, secret=SECRET[::-1])
        with pytest.raises(PreflightFailed, match=r"^dns_update: "):
            await proofs.put(place, ["one"])
    resolver.close()


async def test_an_authority_is_told_when_the_last_name_server_has_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """9.1: otherwise the CA may query a lagging server and fail (acme-dns-certbot 26)."""
    monkeypatch.setattr(dns_challenge, "PROPAGATION_SECONDS", 0.0)
    monkeypatch.setattr(dns_challenge, "_MAX_POLLS", 3)
    servers = {"ns1.example.com.": "127.0.0.1", "ns2.example.com.": "127.0.0.77"}

    def delegate(query: dns.message.Message) -> dns.message.Message:
        answer = dns.message.make_response(query, recursion_available=True)
        name, kind = query.question[0].name, dns.rdatatype.to_text(query.question[0].rdtype)
        found = {"NS": [*servers], "A": [servers.get(name.to_text(), "")]}.get(kind)
        if found:
            answer.answer.append(dns.rrset.from_text(name, 60, "IN", kind, *found))
        return answer

    def tell(query: dns.message.Message) -> dns.message.Message:
        answer = dns.message.make_response(query)
        answer.answer.append(dns.rrset.from_text(query.question[0].name, 60, "IN", "TXT", "one"))
        return answer

    late = [missing, missing, tell, missing, missing, missing]
    resolver, first = Resolver(delegate), Resolver(tell)
    port = first.address[1]
    second = Resolver(lambda query: late.pop(0)(query), (servers["ns2.example.com."], port))
    authority = NameServerClient(Catalog, [resolver.address], lambda _: None, port=port)
    ours = cast(Nameserver, SimpleNamespace(zones=SimpleNamespace(catalog=Catalog())))
    zone = UpdatedZone("example.com", first.address, KEY_NAME, SECRET)
    proofs = DnsChallengePublisher(lambda: ours, authority, lambda: [zone])
    await proofs.wait_until_visible("_acme-challenge.example.com", ["one"])
    assert len(late) == 3
    with pytest.raises(PreflightFailed, match=r"^not_everywhere: ns2\.example\.com$"):
        await proofs.wait_until_visible("_acme-challenge.example.com", ["one"])
    for server in (resolver, first, second):
        server.close()


def test_who_orders_nothing_does_not_pay_for_it() -> None:
    """9.9: only gateways that order load the ACME client, and workers parse no certificates."""
    code = "import sys, {}; sys.exit(bool({} & {{*sys.modules}}))"
    for module, heavy in (
        ("smartgw.app; smartgw.app.feature_classes()", {"acme", "josepy"}),
        ("smartgw.proxy.worker.main", {"acme", "josepy", "cryptography.x509"}),
    ):
        subprocess.run([sys.executable, "-c", code.format(module, heavy)], check=True)
