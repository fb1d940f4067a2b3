"""The gateways' decisions against a CA with Let's Encrypt's limits, on a simulated clock."""

import heapq
import math
from dataclasses import replace

import pytest

from smartgw.features.certificates.acme.recent_orders import RecentOrders
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw_certs.schedule import DAY, HOUR, NextAction, RetryDecision, Step, decide_retry
from tests.support.certs.lets_encrypt import LetsEncrypt, Problem

START = 1_800_000_000
WEEK = 7 * DAY
BASE = "apps.example.com"
CA = "letsencrypt"


class Platform:
    """Orders each name's certificate whenever its record and the limits allow it."""

    def __init__(self, ca):
        self.ca = ca
        self.now = START
        self.records = {}
        self.recent = RecentOrders()
        self.added = {}
        self._delayed_since = {}
        self._planned = {}
        self._queue = []

    def add(self, prefix, count, tenant="", pattern="{}." + BASE):
        names = [pattern.format(f"{prefix}{number}") for number in range(count)]
        for name in names:
            self.added[name] = self.now
            self.store(CertificateRecord((name,), tenant=tenant))
        return names

    def store(self, record):
        self.records[record.names[0]] = record
        self.recent.track(record, self.now)
        self._plan(record.names[0], record.next_at(self.now))

    def restart(self):
        self.recent = RecentOrders()
        self._delayed_since.clear()
        for name, record in self.records.items():
            self.store(CertificateRecord.decode(certificate_key(name), record.encode()))

    def revoke_all(self):
        for record in self.records.values():
            self.ca.certificates[record.id].revoked = True
            self.store(replace(record, window=self.ca.window(record.id, self.now)))

    def run(self, seconds):
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            at, name = heapq.heappop(self._queue)
            if self._planned[name] == at:
                self.now = at
                self._attempt(name)
        self.now = end

    def issued(self, names):
        return sum(bool(self.records[name].chain) for name in names)

    def waits(self, names):
        return [self.ca.by_name[name][0].not_before - self.added[name] for name in names]

    def _plan(self, name, at):
        self._planned[name] = at
        heapq.heappush(self._queue, (at, name))

    def _attempt(self, name):
        record, now = self.records[name], self.now
        since = self._delayed_since.setdefault(name, now)
        allowed = self.recent.allowed_at(record, now, waiting_since=since, base_domains=[BASE])
        if allowed > now:
            self._plan(name, math.ceil(allowed))
            return
        del self._delayed_since[name]
        try:
            issued = self.ca.order(name, now, replaces=record.id)
        except Problem as problem:
            decision = decide_retry(Step.ORDER, problem.status, problem.kind, problem.retry_after)
            self.store(record.failed(str(problem), decision, now))
            return
        renewed = CertificateRecord(
            record.names,
            chain="chain",
            id=issued.serial,
            not_before=issued.not_before,
            not_after=issued.not_after,
            ca=CA,
            window=self.ca.window(issued.serial, now),
            recent_failures=record.recent_failures,
            issued_at=record.issue_history(CA, now, is_limited=True),
            tenant=record.tenant,
        )
        self.store(renewed)


@pytest.mark.extended
@pytest.mark.parametrize("tenant", ["", "saas"])
def test_a_year_with_thirty_new_apps_a_week_and_a_mass_revocation(tenant):
    ca = LetsEncrypt(lifetime=45 * DAY)
    platform = Platform(ca)
    for week in range(52):
        if week == 30:
            platform.revoke_all()
            platform.run(HOUR)
            assert not any(ca.certificates[each.id].revoked for each in platform.records.values())
        platform.add(f"week{week}-", 30, tenant)
        platform.run(DAY)
        if week % 13 == 5:
            platform.restart()
        platform.run(6 * DAY)
    assert platform.issued(platform.records) == 52 * 30
    assert max(platform.waits(platform.records)) <= (2 * DAY if tenant else HOUR)
    for certificates in ca.by_name.values():
        successors = [each.not_before for each in certificates[1:]] + [platform.now]
        assert all(at < each.not_after for each, at in zip(certificates, successors, strict=True))
    assert ca.refused == []


def test_renewals_of_short_lived_certificates_leave_the_allowance_to_new_apps():
    platform = Platform(LetsEncrypt(lifetime=160 * HOUR))
    platform.add("old", 30)
    platform.run(2 * WEEK)
    platform.restart()
    new = platform.add("new", 45)
    platform.run(0)
    assert platform.issued(new) == 40


def test_a_first_certificate_still_counts_after_its_renewal():
    platform = Platform(LetsEncrypt(lifetime=160 * HOUR))
    platform.add("old", 30)
    platform.run(5 * DAY)
    assert len(platform.ca.certificates) == 60
    platform.restart()
    new = platform.add("new", 15)
    platform.run(0)
    assert platform.issued(new) == 10


@pytest.mark.extended
def test_a_backlog_gets_what_the_ca_allows_with_one_refusal_a_week():
    platform = Platform(LetsEncrypt())
    names = platform.add("app", 150)
    platform.run(0)
    assert platform.issued(names) == 40
    platform.run(WEEK)
    assert platform.issued(names) >= 40 + 49
    platform.run(9 * DAY)
    assert platform.issued(names) == 150
    assert len(platform.ca.refused) <= 2


def test_a_raised_limit_is_discovered_within_a_day():
    platform = Platform(LetsEncrypt(per_domain=1_000))
    names = platform.add("app", 120, "saas")
    platform.run(DAY)
    assert platform.issued(names) == 120
    platform.run(DAY)
    later = platform.add("later", 60, "saas")
    platform.run(0)
    assert platform.issued(later) == 60


def test_a_refusal_holds_back_the_other_new_names_but_no_renewal():
    """Someone else has used up the domain's limit, which our own count cannot show."""
    ca = LetsEncrypt()
    platform = Platform(ca)
    (old,) = platform.add("old", 1)
    platform.run(0)
    for number in range(49):
        ca.order(f"other{number}.example.com", START)
    names = platform.add("app", 10)
    elsewhere = platform.add("customer", 1, pattern="{}.net")
    platform.store(replace(platform.records[old], renewal_requested=True))
    platform.run(0)
    assert (platform.issued(names), platform.issued(elsewhere), len(ca.by_name[old])) == (0, 1, 2)
    platform.run(2 * DAY)
    assert (platform.issued(names), len(ca.refused)) == (10, 1)


def test_a_refusal_about_one_name_holds_back_no_other():
    platform = Platform(LetsEncrypt())
    (name,) = platform.add("noisy", 1)
    for _ in range(6):
        platform.store(replace(platform.records[name], renewal_requested=True))
        platform.run(1)
    assert len(platform.ca.refused) == 1
    names = platform.add("app", 5)
    platform.run(0)
    assert platform.issued(names) == 5


def test_custom_domains_get_240_at_once_and_then_100_an_hour():
    platform = Platform(LetsEncrypt())
    names = platform.add("customer", 270, pattern="{}.com")
    platform.run(0)
    assert platform.issued(names) == 240
    platform.run(HOUR // 4)
    assert (platform.issued(names), platform.ca.refused) == (265, [])


def test_failed_orders_of_one_tenant_leave_half_of_the_account_to_others():
    platform = Platform(LetsEncrypt())
    platform.ca.unreachable = {*platform.add("noisy", 150, "noisy", "{}.com")}
    platform.run(0)
    assert len(platform.ca.failed) == 120
    platform.restart()
    quiet = platform.add("quiet", 1, "quiet", "{}.com")
    platform.run(0)
    own = platform.add("own", 150, pattern="{}.com")
    platform.run(0)
    assert (platform.issued(quiet), platform.issued(own)) == (1, 119)


def test_a_greedy_tenant_leaves_room_for_others():
    platform = Platform(LetsEncrypt())
    greedy = platform.add("greedy", 100, "greedy")
    platform.run(0)
    assert platform.issued(greedy) == 20
    for day in range(1, 10):
        platform.run(DAY)
        modest = platform.add(f"modest{day}-", 1, "modest")
        platform.run(4 * HOUR if day == 1 else 0)
        assert platform.issued(modest) == 1, day


def must_wait(recent, record, **options):
    return recent.allowed_at(record, START, waiting_since=START, **options) > START


def first_certificates(count, domain="example.com", **fields):
    recent = RecentOrders()
    for number in range(count):
        record = CertificateRecord((f"a{number}.{domain}",), **fields)
        history = record.issue_history(CA, START - HOUR, is_limited=True)
        recent.track(replace(record, issued_at=history), START)
    return recent


def test_limits_are_counted_per_registered_domain():
    recent = first_certificates(40, "example.co.uk")
    assert must_wait(recent, CertificateRecord(("*.b.example.co.uk",)))
    assert not must_wait(recent, CertificateRecord(("other.co.uk",)))


@pytest.mark.parametrize(
    ("fields", "waits"),
    [
        ({"not_after": START - DAY, "ca": CA, "issued_at": (START - 91 * DAY,)}, False),
        ({"renewal_requested": True, "ca": CA, "issued_at": (START - 1,) * 5}, False),
        ({"uploaded": True}, False),
        ({"uploaded": True, "uploader": "a", "issued_at": (START - DAY,)}, False),
        ({"uploaded": True, "uploader": "a", "renewal_requested": True}, True),
    ],
)
def test_a_replacement_does_not_wait_unless_a_tenant_has_only_uploaded(fields, waits):
    record = CertificateRecord(("shop.example.com",), "chain", **fields)
    assert must_wait(first_certificates(45), record) is waits


def test_records_that_do_not_mark_a_first_certificate_count_as_renewals():
    recent = RecentOrders()
    for number in range(300):
        record = CertificateRecord((f"a{number}.example.com",), "chain", issued_at=(START - 1,))
        recent.track(record.failed("dns", RetryDecision(NextAction.RETRY_LATER), START), START)
    assert not must_wait(recent, CertificateRecord(("new.example.com",)))


def test_a_share_includes_the_orders_of_other_gateways():
    recent = RecentOrders()
    for number in range(20):
        running = CertificateRecord((f"a{number}.example.com",), holder="gw-2", tenant="a")
        recent.track(running, START)
    new = CertificateRecord(("new.example.com",), tenant="a")
    assert must_wait(recent, new, base_domains=[BASE])
    assert not must_wait(recent, replace(new, tenant="b"), base_domains=[BASE])
    later = START + HOUR
    assert recent.allowed_at(new, later, waiting_since=later, base_domains=[BASE]) <= later


def test_of_two_orders_for_the_last_certificate_the_earlier_one_gets_it():
    recent = first_certificates(39)
    first, second, other = (
        CertificateRecord((name,), holder="gw")
        for name in ("first.example.com", "second.example.com", "example.net")
    )
    recent.track(second, START)  # this gateway's order, which is not stored yet
    for revision, record in enumerate((first, other, second, first), start=1):
        recent.track(record, START, revision)
    assert not must_wait(recent, first, before=1)
    assert must_wait(recent, second, before=3)
