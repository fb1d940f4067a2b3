"""Automatic ordering and renewal, through the real wiring with NATS and real CAs.

No test calls a scheduler. Each one shortens the intervals it depends on and waits for the result.
"""

import asyncio
import base64
import contextlib
import json
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import acme.client
import dns.message
import dns.rdatatype
import dns.rrset
import pytest
import requests

from smartgw.features.apps.queries import ROUTING
from smartgw.features.apps.records import app_key, register
from smartgw.features.certificates.acme import accounts as authorities
from smartgw.features.certificates.acme import inventory, orders, propagation, scheduler
from smartgw.features.certificates.acme.attempt import Orderer
from smartgw.features.certificates.acme.dns_challenge import DnsChallengePublisher, Visibility
from smartgw.features.certificates.acme.order_lease import OrderLease
from smartgw.features.certificates.acme.preflight import PreflightChecks
from smartgw.features.certificates.advice import advise
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import (
    ACCOUNT,
    CertificateRecord,
    certificate_key,
    challenge_key,
    encode,
    root_key,
)
from smartgw.features.certificates.data.validity import CERTIFICATE_NEEDED
from smartgw.features.certificates.service import CertificateService
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.certificates.sites import Site
from smartgw.features.dns.service import Nameserver
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_encryptor
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import StateDiff
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.state.nats_connection import create_nats_client
from smartgw.state.problems import BUCKET_LOST
from smartgw.telemetry.problem import ProblemType, Severity
from smartgw_certs import account, admission, limits, schedule
from smartgw_certs.checks import CertificateRefused, load_certificate
from smartgw_certs.local import LEAF_LIFETIME, new_local_ca
from smartgw_certs.pending import PendingOrder
from smartgw_certs.schedule import DAY, NextAction, RetryDecision
from smartgw_certs.selection import Certificate
from smartgw_dns.update import UpdatedZone, put_txt
from smartgw_dns.zones.catalog import ZoneCatalog
from tests.support.api.stores import MemoryStore
from tests.support.certs.acme2certifier import Acme2Certifier
from tests.support.certs.pebble import Pebble
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.dns.servers import KEY_NAME, SECRET, DynamicKnot
from tests.support.gateways.gateway import seed_file, wait_until
from tests.support.processes.servers import Nats, free_port
from tests.support.state.jetstream_api import jetstream_request
from tests.support.state.state_stores import until

pytestmark = pytest.mark.needs("pebble")

BASE_DOMAIN = "apps.localhost"
NAME = "shop.example.com"
KEY = certificate_key(NAME)
PRIVATE_CA_NAME = "shop.test"
"""No public CA signs this name, so the gateway's private CA does, without any network traffic."""


class Gateway:
    """The certificate service of one gateway, wired as in production.

    Attributes:
        settings: The current settings. Call `scheduler.configure()` after replacing them.
        files: The operator's certificates from `certs.files`.
        pending: The orders whose challenges the gateway currently answers, by record key.
    """

    def __init__(self, settings: Settings) -> None:
        encryptor = load_encryptor(settings)
        assert encryptor is not None
        self.settings = settings
        self.state = MemoryStore()
        self.files: list[Certificate] = []
        self.pending: dict[str, PendingOrder | None] = {}
        stored = SimpleNamespace(catalog=ZoneCatalog())
        no_zones = cast(Nameserver, SimpleNamespace(zones=stored, catalog=stored.catalog))
        self.service = CertificateService(
            settings=lambda: self.settings,
            encryptor=encryptor,
            make_nats=partial(create_nats_client, settings, "certificates"),
            nameserver=lambda: no_zones,
            state=lambda: self.state.state,
            uploaded=lambda: self.files,
            serve=self._serve,
            sync_barrier=lambda: lambda: True,
            is_member=lambda *_: True,
        )
        self.orders = self.service.runner
        self.scheduler = self.service.scheduler
        self.bucket = self.service._bucket

    def _serve(self, _records: Path, changes: Mapping[str, PendingOrder | None]) -> None:
        self.pending.update(changes)

    def record(self, name: str = NAME) -> CertificateRecord:
        """Return the stored record, or an empty record if there is none."""
        key = certificate_key(name)
        entry = self.bucket.records.get(key)
        if entry is None or entry.value is None:
            return CertificateRecord((name,))
        return CertificateRecord.decode(key, entry.value)

    async def wait_for(
        self, condition: Callable[[CertificateRecord], object], name: str = NAME
    ) -> CertificateRecord:
        """Wait until the stored record meets a condition, and return the record."""
        await until(lambda: condition(self.record(name)))
        return self.record(name)

    async def certificate(
        self, name: str = NAME, *, after: CertificateRecord | None = None
    ) -> CertificateRecord:
        """Wait for the first certificate, or for one that replaces `after`."""
        previous = "" if after is None else after.id
        return await self.wait_for(lambda record: record.id not in ("", previous), name)

    async def store(self, record: CertificateRecord) -> None:
        """Write a record as another gateway would, and wait until this gateway has seen it."""
        key = certificate_key(record.names[0])
        await until(lambda: self.bucket.loaded)
        revision = await self.bucket.write(key, record.encode(), self.bucket.revision(key))
        await until(lambda: self.bucket.position[1] >= revision)

    async def listed(self, name: str = NAME) -> dict[str, Any]:
        """Return what the API reports for a name."""
        return self.service.view.describe(name)

    def serve_hostnames(self, *hostnames: str) -> None:
        """Change the gateway's hostnames, as a configuration reload does."""
        self.settings = self.settings.model_copy(update={"hostnames": hostnames})
        self.scheduler.configure()

    async def add_app(self, tenant: str, hostname: str) -> None:
        """Register an app of a tenant with one hostname."""
        app_id = hostname.partition(".")[0]
        await self.state.write(register(app_id=app_id, hostnames=[hostname], tenant=tenant))
        self.service.apply(self.state.state, StateDiff({ROUTING: frozenset([app_id])}))

    def pauses(self, tenant: str = "") -> int:
        """Return how many times in a row a tenant's orders, or all orders, have been paused."""
        return self.orders.last_pause(tenant).count

    def problems(self, name: str = NAME) -> dict[ProblemType, Any]:
        findings = self.service.faults()
        return {finding.type: finding for finding in findings if finding.facts.get("name") == name}


class Fleet:
    """Gateways that share a NATS server and a DNS resolver.

    Attributes:
        resolves: Whether hostnames have an address. If not, the check before an order fails.
        records: The values of other DNS records, by name and type.
    """

    def __init__(self, nats: Nats) -> None:
        self.resolves = True
        self.records: dict[tuple[str, str], str] = {}
        self.resolver = Resolver(self._answer)
        self.running: list[Gateway] = []
        self._nats = nats

    def _answer(self, query: dns.message.Message) -> dns.message.Message:
        if not self.resolves:
            return respond_nxdomain(query)
        answer = dns.message.make_response(query, recursion_available=True)
        question = query.question[0]
        if question.rdtype == dns.rdatatype.A:
            answer.answer.append(dns.rrset.from_text(question.name, 0, "IN", "A", "127.0.0.1"))
        kind = dns.rdatatype.to_text(question.rdtype)
        if value := self.records.get((question.name.to_text(), kind)):
            answer.answer.append(dns.rrset.from_text(question.name, 0, "IN", kind, value))
        return answer

    async def start(
        self,
        *cas: Pebble | Acme2Certifier,
        hostnames: Sequence[str] = (NAME,),
        name: str = "first",
    ) -> Gateway:
        """Start a gateway that orders from `cas`, or from its private CA if there are none."""
        acme: dict[str, object] = {"directories": [ca.directory for ca in cas] or ["local"]}
        for ca in cas:
            if isinstance(ca, Pebble):
                acme["tls_ca"] = ca.ca_file.read_text()
        host, port = self.resolver.address
        settings = Settings.model_validate(
            {
                "cluster": "east",
                "gateway": name,
                "base_domains": [BASE_DOMAIN],
                "hostnames": hostnames,
                "nats": {"servers": [self._nats.url]},
                "domains": {"resolvers": [f"{host}:{port}"]},
                "host_networks": ["127.0.0.0/8"],
                "encryption": {"key_file": seed_file(self._nats.folder / "vault.seed", "vault")},
                "acme": acme,
            }
        )
        gateway = Gateway(settings)
        self.running.append(gateway)
        await gateway.service.start()
        return gateway

    async def stop(self, gateway: Gateway) -> None:
        self.running.remove(gateway)
        await gateway.service.stop()


@pytest.fixture
async def fleet(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setattr(orders, "PROPAGATION_SECONDS", 0.05)
    monkeypatch.setattr(scheduler, "PROPAGATION_SECONDS", 0.05)
    async with Nats(jetstream=True) as nats:
        fleet = Fleet(nats)
        with contextlib.closing(fleet.resolver):
            yield fleet
            for gateway in [*fleet.running]:
                await fleet.stop(gateway)


@pytest.fixture(scope="module")
def pebble() -> Iterator[Pebble]:
    """A CA without renewal information that accepts every challenge."""
    with Pebble(PEBBLE_VA_ALWAYS_VALID="1") as server:
        yield server


def set_renewal_info(ca: Acme2Certifier, **options: object) -> None:
    """Change the renewal windows (ARI) that a CA suggests from its next start on."""
    config = ca.folder / "acme_srv.cfg"
    others = config.read_text().partition("[Renewalinfo]")[0]
    lines = "".join(f"{name}: {value}\n" for name, value in options.items())
    config.write_text(f"{others}[Renewalinfo]\n{lines}")


def issue(name: str, *, age: float) -> tuple[bytes, bytes]:
    """Return the chain and key of an operator's certificate. `age` is a fraction of its life."""
    issued_at = time.time() - age * LEAF_LIFETIME.total_seconds()
    return new_local_ca("operator", name, issued_at).sign([name], issued_at)


def life_fraction(record: CertificateRecord, moment: float) -> float:
    return (moment - record.not_before) / (record.not_after - record.not_before)


async def test_a_reload_updates_the_contact_address(
    fleet: Fleet, pebble: Pebble, caplog: pytest.LogCaptureFixture
) -> None:
    """The existing account gets the address, without waiting for the next order."""
    caplog.set_level("INFO", authorities.__name__)
    gateway = await fleet.start(pebble)
    await gateway.certificate()
    accounts = gateway.orders.authorities.urls()
    acme = gateway.settings.section(AcmeConfig).model_copy(update={"email": "ops@example.com"})
    gateway.settings = gateway.settings.model_copy(update={"acme": acme})
    gateway.scheduler.configure()
    await until(lambda: "sent acme.email" in caplog.text)
    assert gateway.orders.authorities.urls() == accounts
    updated = await gateway.orders.authorities.account(pebble.directory)
    assert not await asyncio.to_thread(updated.update_contact)


async def test_an_upload_with_an_unrelated_certificate_is_rejected(fleet: Fleet) -> None:
    """An unrelated certificate in an upload is rejected, even alongside the real issuer.

    Duplicate certificates and any order are accepted.
    """
    name = PRIVATE_CA_NAME
    gateway = await fleet.start(hostnames=[name])
    ordered = await gateway.certificate(name)
    issuer = new_local_ca("Issuer", name, time.time())
    leaf, key = issuer.sign([name], time.time())
    stray = new_local_ca("Stray", name, time.time()).root
    same_name = new_local_ca("Issuer", name, time.time()).root
    for chain, message in (
        (leaf + stray, "issued by '.*Issuer.*found '.*Stray"),
        (leaf + issuer.root + stray, "certificate 3 in the file, '.*Stray.*is unrelated"),
        (same_name + leaf + issuer.root, "certificate 1 in the file, '.*Issuer.*is unrelated"),
        (leaf + issuer.root * 9 + stray, "11 certificates"),
    ):
        with pytest.raises(CertificateRefused, match=message):
            await gateway.orders.upload(name, chain, key)
    assert gateway.record(name).id == ordered.id
    await gateway.orders.upload(name, issuer.root + leaf + issuer.root, key)
    await gateway.certificate(name, after=ordered)


# ---- renewal by time ----


async def test_renewal_is_planned_with_a_third_of_the_lifetime_left(
    fleet: Fleet, pebble: Pebble
) -> None:
    """Two gateways place one order between them and plan the same renewal time."""
    orders_before = pebble.orders()
    gateways = [await fleet.start(pebble, name=name) for name in ("first", "second")]
    planned = set()
    for gateway in gateways:
        record = await gateway.certificate()
        await until(lambda: NAME not in gateway.scheduler._attempts)  # noqa: B023 - awaited here
        listed = await gateway.listed()
        assert listed["state"] == "valid"
        assert 0.599 < life_fraction(record, listed["next_order_at"]) < 0.667
        assert gateway.pending.get(KEY) is None
        assert not gateway.problems()
        planned.add(listed["next_order_at"])
    assert len(planned) == 1
    assert pebble.orders() == orders_before + 1


async def test_a_short_lived_certificate_is_renewed_repeatedly(fleet: Fleet) -> None:
    ca = Pebble(PEBBLE_VA_ALWAYS_VALID="1")
    ca.set_certificate_lifetime(10)
    async with ca:
        gateway = await fleet.start(ca)
        first = await gateway.certificate()
        second = await gateway.certificate(after=first)
        third = await gateway.certificate(after=second)
    assert first.not_after < second.not_after < third.not_after
    assert third.issued_at[:-1] == second.issued_at


async def test_a_certificate_from_the_future_is_replaced_without_a_loop(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = PRIVATE_CA_NAME
    monkeypatch.setattr(scheduler, "RECHECK_SECONDS", 0.05)
    gateway = await fleet.start(hostnames=[name])
    first = await gateway.certificate(name)
    ahead = int(time.time()) + 365 * DAY
    future = replace(first, id="future", not_before=ahead, not_after=ahead + 90 * DAY)
    future = replace(future, issued_at=(ahead,))
    with monkeypatch.context() as wrong_clock:
        wrong_clock.setattr(scheduler, "time", SimpleNamespace(time=lambda: ahead))
        await gateway.store(future)
        await until(lambda: gateway.scheduler._inventory.planned[name] > ahead)
        await asyncio.sleep(0.1)  # the scheduler's loop runs once more
    replaced = await gateway.certificate(name, after=future)
    assert replaced.not_before <= max(replaced.issued_at) <= time.time()

    # Another gateway's clock is still ahead, so that gateway takes the certificate for expired.
    await gateway.store(future)
    await until(
        lambda: gateway.scheduler._inventory.obstacles.get(name) is admission.Obstacle.NOT_YET
    )
    assert gateway.record(name) == future


async def test_an_uploaded_certificate_is_replaced_only_in_its_last_sixth(fleet: Fleet) -> None:
    name = PRIVATE_CA_NAME
    gateway = await fleet.start(hostnames=[name])
    await gateway.certificate(name)

    await gateway.orders.upload(name, *issue(name, age=0.75))
    uploaded = await gateway.wait_for(lambda record: record.uploaded, name)
    next_at = (await gateway.listed(name))["next_order_at"]
    assert life_fraction(uploaded, next_at) == pytest.approx(5 / 6, abs=0.001)

    await gateway.orders.upload(name, *issue(name, age=0.9))
    await gateway.wait_for(lambda record: record.ca == "local", name)


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_an_upload_conflicts_only_with_another_certificate(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, is_replaced: bool
) -> None:
    name = PRIVATE_CA_NAME
    gateway = await fleet.start(hostnames=[])
    overwrite = gateway.bucket.overwrite

    async def lose_a_race(key: str, value: bytes | None) -> None:
        monkeypatch.setattr(gateway.bucket, "overwrite", overwrite)
        await gateway.store(CertificateRecord((name,), holder="other", id="new" * is_replaced))
        raise Conflict(gateway.bucket.revision(key))

    monkeypatch.setattr(gateway.bucket, "overwrite", lose_a_race)
    with pytest.raises(Conflict) if is_replaced else contextlib.nullcontext():
        await gateway.orders.upload(name, *issue(name, age=0.1))
    assert gateway.record(name).uploaded != is_replaced


async def test_a_name_gets_a_certificate_when_its_file_no_longer_covers_it(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(orders, "COVERED_SECONDS", 0.1)
    name = PRIVATE_CA_NAME
    gateway = await fleet.start(hostnames=[])
    gateway.files = [load_certificate(*issue(name, age=0.5), time.time())]
    gateway.serve_hostnames(name)
    await until(lambda: gateway.service.view.describe(name)["reason"] == "covered")
    assert not gateway.record(name).chain
    assert not gateway.problems(name)

    gateway.files = [load_certificate(*issue(name, age=0.9), time.time())]
    await gateway.certificate(name)
    assert (await gateway.listed(name))["reason"] is None


async def test_an_unused_certificate_is_kept_until_30_days_after_it_expires(fleet: Fleet) -> None:
    name = PRIVATE_CA_NAME
    gateway = await fleet.start(hostnames=[name])
    record = await gateway.certificate(name)

    gateway.serve_hostnames()
    assert gateway.scheduler._inventory.planned[name] == record.not_after + 30 * DAY

    await gateway.store(replace(record, not_after=int(time.time()) - 30 * DAY + 1))
    await gateway.wait_for(lambda record: not record.chain, name)


# ---- renewal information (ARI) ----


async def test_the_ca_moves_a_renewal_forward(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway keeps polling, because a CA moves the window of a certificate it will revoke."""
    monkeypatch.setattr(account, "MINUTE", 1)
    monkeypatch.setattr(scheduler, "HOUR", 0.2)  # the CA is down while it restarts
    monkeypatch.setattr(schedule, "HOUR", 1)  # the minimum time between two certificates
    ca = Acme2Certifier()
    set_renewal_info(
        ca, renewalthreshold_pctg=20, renewal_window_duration=DAY, retry_after_timeout=1
    )
    async with ca:
        gateway = await fleet.start(ca)
        first = await gateway.wait_for(lambda record: any(record.window))
        start, end = first.window
        assert life_fraction(first, start) == pytest.approx(0.2, abs=0.01)
        assert end == start + DAY
        assert start <= (await gateway.listed())["next_order_at"] <= end

        ca.kill()
        set_renewal_info(ca, renewalthreshold_pctg=-10, renewal_window_duration=DAY)
        await ca.start_async()
        await gateway.certificate(after=first)
        assert [order.get("replaces") for order in ca.orders()[:2]] == [None, first.id]


async def test_a_window_before_1970_does_not_corrupt_the_record(fleet: Fleet) -> None:
    """A renewal window before 1970 does not corrupt the certificate record."""
    ca = Acme2Certifier()
    set_renewal_info(ca, renewalthreshold_pctg=-50_000)
    async with ca:
        gateway = await fleet.start(ca)
        record = await gateway.wait_for(lambda record: any(record.window))
        assert record.window == (0, record.not_after)
        assert len(ca.orders()) == 1


# ---- failures ----


async def test_a_certificate_that_could_not_be_stored_is_not_ordered_again(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = OrderLease.write
    lost: list[CertificateRecord] = []

    async def fail_once(lease: OrderLease, record: CertificateRecord | None = None) -> None:
        if record and record.chain and PRIVATE_CA_NAME in record.names and not lost:
            lost.append(record)
            raise StateUnavailable("timed out")
        await write(lease, record)

    monkeypatch.setattr(OrderLease, "write", fail_once)
    monkeypatch.setattr(inventory, "LEASE_TTL_SECONDS", 0.5)
    monkeypatch.setattr(admission, "LEASE_TTL_SECONDS", 0.5)
    gateway = await fleet.start(hostnames=[PRIVATE_CA_NAME])
    stored = await gateway.certificate(PRIVATE_CA_NAME)
    assert stored.id == lost[0].id
    await gateway.orders.renew(PRIVATE_CA_NAME)
    await gateway.certificate(PRIVATE_CA_NAME, after=stored)


async def test_stopping_keeps_a_certificate_whose_write_is_not_acknowledged_yet(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = RecordBucket.write

    async def return_late(bucket: RecordBucket, key: str, value: bytes | None, expect: int) -> int:
        revision = await write(bucket, key, value, expect)
        await asyncio.sleep(0.2)
        return revision

    with monkeypatch.context() as patch:
        patch.setattr(RecordBucket, "write", return_late)
        stopped = await fleet.start(hostnames=[PRIVATE_CA_NAME])
        issued = await stopped.certificate(PRIVATE_CA_NAME)
        await fleet.stop(stopped)

    other = await fleet.start(hostnames=[PRIVATE_CA_NAME], name="second")
    assert (await other.certificate(PRIVATE_CA_NAME)).id == issued.id


async def test_the_second_ca_is_used_after_three_failures(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule, "RETRY_DELAYS", (1,))
    failing = Pebble(dns_port=fleet.resolver.address[1])
    failing.set_http01_port(free_port())  # nothing answers the challenge there
    async with failing, Acme2Certifier() as second:
        gateway = await fleet.start(failing, second)
        record = await gateway.certificate()
        assert record.ca == second.directory
        assert (failing.orders(), len(second.orders())) == (3, 1)
    assert (record.failures, record.reason) == (0, "")
    assert len(record.recent_failures) == 3, (
        "failures count toward the hourly limit after a success too"
    )


async def test_a_first_order_that_the_ca_cannot_validate_skips_the_long_backoff(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule, "RETRY_DELAYS", (86_400,))
    monkeypatch.setattr(schedule, "REPAIR_ORDER_DELAY", 1)
    blocked = Pebble(dns_port=fleet.resolver.address[1])
    blocked.set_http01_port(free_port())  # nothing answers the challenge there
    async with blocked:
        gateway = await fleet.start(blocked)
        await until(lambda: gateway.record().failures >= 2)


async def test_orders_pause_while_the_ca_is_down_and_then_resume(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An outage does not count as a failure for the hostname."""
    monkeypatch.setattr(orders, "MAX_PAUSE_SECONDS", 0.5)
    monkeypatch.setattr(orders, "RECHECK_SECONDS", 0.1)
    monkeypatch.setattr(scheduler, "RECHECK_SECONDS", 0.1)
    ca = Pebble(PEBBLE_VA_ALWAYS_VALID="1")
    gateway = await fleet.start(ca)
    await until(lambda: gateway.pauses() >= 2)
    record = gateway.record()
    assert "cannot be reached" in record.reason
    assert (record.failures, record.recent_failures) == (0, ())
    assert CERTIFICATE_NEEDED in gateway.problems()

    async with ca:
        await gateway.certificate()
        await until(lambda: gateway.pauses() == 0)
    assert not gateway.problems()


async def test_a_name_is_not_reported_as_missing_before_its_first_check(fleet: Fleet) -> None:
    """After a restart, a gateway does not know yet which names need their own certificate."""
    gateway = await fleet.start(hostnames=[])
    await gateway.certificate(BASE_DOMAIN)
    gateway.serve_hostnames(PRIVATE_CA_NAME)
    assert not gateway.problems(PRIVATE_CA_NAME)
    await gateway.certificate(PRIVATE_CA_NAME)


async def test_an_outage_delays_other_names_until_an_operator_renews(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    overwrite = RecordBucket.overwrite

    async def return_late(bucket: RecordBucket, key: str, value: bytes | None) -> None:
        await overwrite(bucket, key, value)
        await asyncio.sleep(0.1)  # the scheduler sees the record before its writer continues

    monkeypatch.setattr(RecordBucket, "overwrite", return_late)
    other = "other.example.com"
    ca = Pebble(PEBBLE_VA_ALWAYS_VALID="1")
    gateway = await fleet.start(ca, hostnames=[])
    await gateway.certificate(BASE_DOMAIN)  # any success ends a pause, so this one comes first
    gateway.serve_hostnames(NAME)
    await until(lambda: gateway.pauses())
    async with ca:
        gateway.serve_hostnames(NAME, other)
        await asyncio.sleep(0.3)  # several times the delay before a first order
        assert ca.orders() == 0
        assert "Orders are paused" in gateway.problems(other)[CERTIFICATE_NEEDED].facts["why"]

        assert await gateway.orders.renew(NAME)
        await gateway.certificate()
        await gateway.certificate(other)


async def test_the_second_ca_is_used_while_the_first_is_down(fleet: Fleet, pebble: Pebble) -> None:
    """The switch needs no pause and does not count as a failure for the hostname."""
    down = Pebble()
    try:
        gateway = await fleet.start(down, pebble)
        record = await gateway.certificate()
    finally:
        down.stop()
    assert (record.ca, record.recent_failures) == (pebble.directory, ())
    assert gateway.pauses() == 0


@pytest.mark.parametrize("loss", ["DELETE", "PURGE"])
async def test_certificates_survive_an_emptied_bucket(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, loss: str
) -> None:
    """The gateway keeps its certificate and its CA, and writes both back."""
    monkeypatch.setattr("smartgw.features.certificates.bucket.FLUSH_SECONDS", 0.05)
    monkeypatch.setattr("smartgw.state.watcher.RESYNC_JITTER_SECONDS", 0.1)
    gateway = await fleet.start(hostnames=[])
    before = await gateway.certificate(BASE_DOMAIN)
    roots = gateway.orders.authorities.roots(None)
    key, name = certificate_key(BASE_DOMAIN), "smartgw-certs"
    nats = fleet._nats
    await asyncio.to_thread(jetstream_request, nats, f"$JS.API.STREAM.{loss}.KV_{name}")
    if loss == "DELETE":
        await until(lambda: BUCKET_LOST in [finding.type for finding in gateway.service.faults()])
        await asyncio.to_thread(
            jetstream_request, nats, *jetstream.create_bucket_request(name, 1, BucketKind.CERTS)
        )
        # A gateway without a copy begins an order in the new bucket.
        order = CertificateRecord(before.names).encode()
        await asyncio.to_thread(jetstream_request, nats, jetstream.subject(name, key), order)
    else:
        gateway.bucket._follower.disconnected()  # it reads the whole bucket after an outage

    def stored(key: str) -> bytes:
        message = jetstream_request(nats, *jetstream.past_write_request(name, 1, key)).get(
            "message", {}
        )
        return base64.b64decode(message.get("data", ""))

    await asyncio.to_thread(wait_until, lambda: before.key.encode() in stored(key))
    await asyncio.to_thread(wait_until, lambda: stored(root_key(BASE_DOMAIN)))
    assert gateway.record(BASE_DOMAIN).id == before.id
    assert gateway.orders.authorities.roots(None) == roots


async def test_account_registration_is_retried(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Account registration is retried, because CAA records may need to name the account."""
    monkeypatch.setattr(authorities, "_REGISTER_RETRY_SECONDS", 0.1)
    ca = Pebble()
    gateway = await fleet.start(ca, hostnames=[])
    await until(lambda: gateway.orders.authorities._accounts)
    async with ca:
        await until(lambda: ca.directory in gateway.orders.authorities.urls())


async def test_private_names_need_no_account_with_a_public_ca(
    fleet: Fleet, pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first public name creates the account, and other gateways then know it too."""
    monkeypatch.setitem(authorities.PUBLIC_CAS, pebble.directory, pebble.directory)
    gateway = await fleet.start(pebble, hostnames=[PRIVATE_CA_NAME])
    await gateway.certificate(PRIVATE_CA_NAME)
    assert gateway.bucket.records.get(ACCOUNT) is None

    gateway.serve_hostnames(NAME)
    await until(gateway.orders.authorities.urls)
    other = await fleet.start(pebble, hostnames=[PRIVATE_CA_NAME], name="second")
    await until(lambda: other.orders.authorities.urls() == gateway.orders.authorities.urls())


@pytest.mark.parametrize("directory", authorities.PUBLIC_CAS.values())
def test_tests_cannot_reach_a_public_ca(directory: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The proxy in tests/conftest.py applies to the ACME client."""
    lookup = Mock(side_effect=OSError)
    monkeypatch.setattr("socket.getaddrinfo", lookup)
    with pytest.raises(account.OrderFailed):
        account.Account(directory=directory, key=account.new_account_key()).ensure_registered()
    assert {call.args[0] for call in lookup.call_args_list} == {"127.0.0.1"}


async def test_a_failed_check_is_repeated_without_placing_an_order(
    fleet: Fleet, pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule, "FIRST_PREFLIGHT_DELAY", 1)
    fleet.resolves = False
    orders_before = pebble.orders()
    gateway = await fleet.start(pebble)
    record = await gateway.wait_for(lambda record: record.preflight_failures >= 2)
    assert "has no address" in record.reason
    assert "create an A, ALIAS or CNAME record" in str(advise(record.reason).fix)
    assert (record.failures, pebble.orders()) == (0, orders_before)

    fleet.resolves = True
    await gateway.certificate()


async def test_a_manual_renewal_skips_the_check_that_failed(fleet: Fleet, pebble: Pebble) -> None:
    fleet.resolves = False
    gateway = await fleet.start(pebble)
    await gateway.wait_for(lambda record: record.preflight_failures and not record.holder)
    assert not await gateway.orders.renew("unknown.example.com")
    assert await gateway.orders.renew(NAME)
    first = await gateway.certificate()

    assert await gateway.orders.renew(NAME)
    await gateway.certificate(after=first)


@pytest.mark.parametrize("check", ["no_address", "caa"])
async def test_the_ca_overrules_a_check_that_keeps_failing(
    fleet: Fleet, pebble: Pebble, monkeypatch: pytest.MonkeyPatch, check: str
) -> None:
    monkeypatch.setattr(schedule, "FIRST_PREFLIGHT_DELAY", 1)
    monkeypatch.setattr(schedule, "FIRST_OVERRIDE_DELAY", 1)
    if check == "caa":
        monkeypatch.setattr(Orderer, "_caa_error", AsyncMock(return_value="caa: forbidden"))
    fleet.resolves = False
    gateway = await fleet.start(pebble)
    await gateway.wait_for(lambda record: record.reason.startswith(check))
    assert (await gateway.certificate()).skip_preflight, "renewals do not wait for the check again"


async def test_an_order_that_confirms_a_check_keeps_the_checks_reason(fleet: Fleet) -> None:
    fleet.resolves = False
    async with Pebble(dns_port=fleet.resolver.address[1]) as ca:
        gateway = await fleet.start(ca)
        await gateway.wait_for(lambda record: record.preflight_failures and not record.holder)
        assert await gateway.orders.renew(NAME)
        record = await gateway.wait_for(lambda record: record.recent_failures)
        assert ca.orders() == 1
    assert record.reason.startswith("no_address: ")
    assert "; the CA reports " in record.reason
    assert not record.overrides_checks(time.time(), 0)


async def test_a_zone_that_seems_undelegated_is_tried_without_raising_a_problem(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = "apps.example.com"
    for method, result in (
        ("record_name", f"_acme-challenge.{base}"),
        ("awaits_delegation", True),
        ("put", None),
    ):
        monkeypatch.setattr(DnsChallengePublisher, method, AsyncMock(return_value=result))
    publish = AsyncMock(side_effect=lambda _name, values, **_: Visibility(values))
    monkeypatch.setattr(DnsChallengePublisher, "publish", publish)
    async with Pebble(dns_port=fleet.resolver.address[1]) as ca:
        gateway = await fleet.start(ca, hostnames=[])
        gateway.settings = gateway.settings.model_copy(update={"base_domains": (base,)})
        gateway.scheduler.configure()
        await until(lambda: gateway.service.view.describe(base)["reason"] == "no_challenge")
        assert ca.orders() == 0

        gateway.service.inventory.delayed_since[base] -= DAY
        gateway.scheduler.configure()
        await gateway.wait_for(lambda record: record.failures, base)
        assert ca.orders() == 1
        assert not gateway.problems(base)


async def test_checking_a_wildcard_again_leaves_the_status_of_subdomains_alone(
    fleet: Fleet, pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = "apps.example.com"
    monkeypatch.setattr(orders, "RECHECK_SECONDS", 0.02)
    checks = AsyncMock(return_value=[])
    monkeypatch.setattr(PreflightChecks, "persistent_records", checks)
    gateway = await fleet.start(pebble, hostnames=[])
    changed: list[str] = []
    gateway.scheduler.on_change.append(changed.append)
    gateway.settings = gateway.settings.model_copy(update={"base_domains": (base,)})
    gateway.scheduler.configure()
    await until(lambda: checks.call_count >= 3)
    assert base in changed
    changed.clear()
    await until(lambda: checks.call_count >= 8)
    assert not changed


async def test_a_delegation_to_a_name_that_nobody_hosts_falls_back_to_http(
    fleet: Fleet, pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PreflightChecks, "check_http", AsyncMock(return_value=""))
    gateway = await fleet.start(pebble, hostnames=[])
    await gateway.certificate(BASE_DOMAIN)
    await gateway.state.write(register(app_id="shop"))
    target = f"token.acme.verify.{BASE_DOMAIN}"
    await gateway.orders.run(Site((NAME,), admission.ChallengeType.DNS, "shop", target))
    await gateway.certificate()


async def test_a_key_that_cannot_be_decrypted_is_reported(fleet: Fleet) -> None:
    name = PRIVATE_CA_NAME
    gateway = await fleet.start(hostnames=[name])
    record = await gateway.certificate(name)
    await gateway.store(replace(record, key=record.key[:-8] + "A" * 8))
    finding = gateway.problems(name)[CERTIFICATE_NEEDED]
    assert finding.severity is Severity.CRITICAL
    assert "cannot be decrypted" in finding.facts["why"]


@pytest.mark.parametrize(
    ("days_left", "expected"),
    [
        (16, {}),
        (13, {CERTIFICATE_NEEDED: None}),
        (-1, {CERTIFICATE_NEEDED: Severity.CRITICAL}),
    ],
)
async def test_an_overdue_renewal_is_reported(
    fleet: Fleet, days_left: int, expected: dict[ProblemType, Severity | None]
) -> None:
    name = PRIVATE_CA_NAME
    gateway = await fleet.start(hostnames=[name])
    record = await gateway.certificate(name)
    now = int(time.time())
    not_after = now + days_left * DAY
    overdue = replace(
        record,
        not_before=not_after - 90 * DAY,
        not_after=not_after,
        failures=4,
        failed_at=now,
        reason="unauthorized",
    )
    await gateway.store(overdue)
    problems = gateway.problems(name)
    assert {problem: finding.severity for problem, finding in problems.items()} == expected
    for finding in problems.values():
        assert "its challenge; next attempt at" in finding.facts["why"]


# ---- concurrent orders ----


class StuckOrders:
    """Keeps the orders for names that start with "stuck" in `processing`, which Pebble cannot do.

    Attributes:
        names: The names whose orders have got stuck.
        released: Whether the orders may complete.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.released = False

    def rewrite(self, response: requests.Response) -> requests.Response:
        if not self.released and "/my-order/" in response.url:
            order = response.json()
            if (name := order["identifiers"][0]["value"]).startswith("stuck"):
                self.names.add(name)
                response._content = json.dumps(order | {"status": "processing"}).encode()
        return response


@pytest.fixture
def stuck(monkeypatch: pytest.MonkeyPatch) -> Iterator[StuckOrders]:
    held = StuckOrders()
    fetch = acme.client.ClientV2._post_as_get
    monkeypatch.setattr(
        acme.client.ClientV2, "_post_as_get", lambda *args: held.rewrite(fetch(*args))
    )
    yield held
    held.released = True


async def test_a_stuck_order_does_not_delay_others_of_its_tenant(
    fleet: Fleet, pebble: Pebble, stuck: StuckOrders
) -> None:
    gateway = await fleet.start(pebble, hostnames=["stuck.example.net"])
    await gateway.add_app("saas", "stuck.example.com")
    await until(lambda: len(stuck.names) == 2)
    await gateway.add_app("saas", "customer.example.com")
    gateway.serve_hostnames("stuck.example.net", NAME)
    await gateway.certificate("customer.example.com")
    await gateway.certificate(NAME)
    assert (await gateway.listed("stuck.example.com"))["state"] == "ordering"

    stuck.released = True
    assert not (await gateway.certificate("stuck.example.com")).recent_failures


async def test_a_tenants_stuck_orders_take_only_half_of_the_slots(
    fleet: Fleet, pebble: Pebble, stuck: StuckOrders
) -> None:
    gateway = await fleet.start(pebble, hostnames=[])
    for number in range(2 * scheduler.MAX_ATTEMPTS):
        await gateway.add_app("noisy", f"stuck{number}.example.com")
    await until(lambda: len(stuck.names) >= scheduler.MAX_ATTEMPTS // 2)
    await gateway.add_app("quiet", "quiet.example.com")
    gateway.serve_hostnames(NAME)
    assert (await gateway.certificate("quiet.example.com")).tenant == "quiet"
    await gateway.certificate(NAME)
    assert len(stuck.names) == scheduler.MAX_ATTEMPTS // 2


async def test_concurrent_first_orders_share_one_account_and_the_weekly_limit(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each gateway knows different apps, so the gateways begin different orders at once."""
    monkeypatch.setattr(limits, "DOMAIN_CERTIFICATES", limits.Limit(5, 7 * DAY, DAY))
    monkeypatch.setattr(PreflightChecks, "check_http", AsyncMock(return_value=""))
    names = [f"app{number}.example.com" for number in range(10)]
    async with Pebble(PEBBLE_VA_ALWAYS_VALID="1") as ca:
        monkeypatch.setitem(authorities.PUBLIC_CAS, ca.directory, ca.directory)
        first = await fleet.start(ca, hostnames=[])
        second = await fleet.start(ca, hostnames=[], name="second")
        for gateway in (first, second):
            await gateway.certificate(BASE_DOMAIN)
        for number, name in enumerate(names):
            await (first, second)[number % 2].add_app("saas", name)

        def is_settled(name: str) -> bool:
            view = (first, second)[names.index(name) % 2].service.view
            return bool(first.record(name).chain) or view.coverage(name).error == "limits"

        await until(lambda: all(map(is_settled, names)))
        await until(lambda: sum(bool(first.record(name).chain) for name in names) == 4)
        assert ca.orders() == 4
        assert first.orders.authorities.urls() == second.orders.authorities.urls() != {}


@pytest.mark.parametrize("gateway_count", [1, 2])
async def test_orders_that_share_a_challenge_record_take_turns(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, gateway_count: int
) -> None:
    """The CA validates both orders, and a lock that a dead gateway left does not block them."""
    updates = AsyncMock(wraps=put_txt)
    monkeypatch.setattr("smartgw.features.certificates.acme.dns_challenge.put_txt", updates)
    bases, shared = ("one.example.com", "two.example.com"), "shared.example.com"
    zone = "@ 60 SOA ns root 1 60 60 60 60\n@ 60 NS ns\nns 60 A 127.0.0.1\n"
    fleet.records["example.com.", "NS"] = "ns.example.com."
    for base in bases:
        zone += f"_acme-challenge.{base}. 60 CNAME {shared}.\n"
        fleet.records[f"_acme-challenge.{base}.", "CNAME"] = f"{shared}."
    async with (
        DynamicKnot({"example.com.": zone}) as primary,
        Pebble(dns_port=primary.port) as ca,
    ):
        updated = UpdatedZone("example.com", ("127.0.0.1", primary.port), KEY_NAME, SECRET)
        monkeypatch.setattr(
            "smartgw.features.certificates.service._external_zones", lambda _: [updated]
        )
        gateways = [
            await fleet.start(ca, hostnames=[], name=f"gw-{number}")
            for number in range(gateway_count)
        ]
        for gateway in gateways:
            await gateway.certificate(BASE_DOMAIN)
        first = gateways[0]
        await first.bucket.overwrite(challenge_key(shared), encode({"name": "dead.example.com"}))
        for number, gateway in enumerate(gateways):
            gateway.service._resolver._port = primary.port
            gateway.service._resolver._permitted = lambda _: None
            domains = bases[number::gateway_count]
            gateway.settings = gateway.settings.model_copy(update={"base_domains": domains})
            gateway.scheduler.configure()
        for base in bases:
            record = await first.wait_for(lambda record: record.chain or record.reason, base)
            assert record.reason == ""
        # Each order publishes two values, and removes them before the next order publishes.
        assert [len(call.args[2]) for call in updates.call_args_list] == [2, 0, 2, 0]
        assert ca.orders() == 2
        assert first.bucket.records.get(challenge_key(shared)) is None


async def test_an_abandoned_challenge_lock_is_deleted(fleet: Fleet, pebble: Pebble) -> None:
    gateway = await fleet.start(pebble, hostnames=[])
    await gateway.certificate(BASE_DOMAIN)
    key = challenge_key("_acme-challenge.gone.example.com")
    await gateway.bucket.overwrite(key, encode({"name": "gone.example.com"}))
    await until(lambda: gateway.bucket.records.get(key) is None)


# ---- tenants ----


async def test_a_server_error_for_a_tenants_domain_pauses_only_that_tenant(
    fleet: Fleet, pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    original_order = account.Account.order
    failed: list[str] = []

    def fail(self: account.Account, order_request: account.OrderRequest, prove: Any) -> Any:
        if order_request.names[0].startswith("noisy"):
            failed.append(order_request.names[0])
            raise account.OrderFailed("serverInternal", RetryDecision(NextAction.PAUSE_ALL))
        return original_order(self, order_request, prove)

    monkeypatch.setattr(account.Account, "order", fail)
    gateway = await fleet.start(pebble, hostnames=[])
    await gateway.certificate(BASE_DOMAIN)
    await gateway.add_app("noisy", "noisy.example.com")
    await gateway.wait_for(lambda record: record.reason, "noisy.example.com")
    await gateway.add_app("quiet", "quiet.example.com")
    await gateway.certificate("quiet.example.com")
    assert failed == ["noisy.example.com"]


@pytest.mark.parametrize("tenant", ["default", "acme"])
async def test_a_pause_shows_the_cas_retry_time_but_no_foreign_reason(
    fleet: Fleet, pebble: Pebble, monkeypatch: pytest.MonkeyPatch, tenant: str
) -> None:
    def fail(*_: object) -> None:
        decision = RetryDecision(NextAction.PAUSE_ALL, 3_000)
        raise account.OrderFailed("private", decision, about_account=True)

    monkeypatch.setattr(account.Account, "order", fail)
    gateway = await fleet.start(pebble, hostnames=[])
    await gateway.certificate(BASE_DOMAIN)
    started = time.time()
    await gateway.add_app(tenant, "first.example.com")
    await until(lambda: gateway.pauses() or gateway.pauses(tenant))
    record = await gateway.wait_for(lambda record: record.reason, "first.example.com")
    assert ("private" in record.reason) == (tenant == "default")

    await gateway.add_app("acme", "second.example.com")
    await until(lambda: gateway.service.view.describe("second.example.com")["reason"])
    waiting = await gateway.listed("second.example.com")
    assert waiting["reason"] == "orders are paused, because the CA is not accepting them"
    assert waiting["next_order_at"] >= started + 3_000
    # Toward the end of a pause, the next check is planned for just after it.
    gateway.scheduler._schedule("second.example.com", waiting["next_order_at"] + 1)
    assert gateway.service.view.describe("second.example.com")["reason"] == waiting["reason"]


async def test_an_app_that_names_the_default_tenant_is_the_platforms(fleet: Fleet) -> None:
    gateway = await fleet.start(hostnames=[])
    await gateway.add_app("default", PRIVATE_CA_NAME)
    assert (await gateway.certificate(PRIVATE_CA_NAME)).tenant == ""


async def test_a_backlog_of_changes_does_not_hold_up_orders(fleet: Fleet) -> None:
    gateway = await fleet.start(hostnames=[])
    await gateway.certificate(BASE_DOMAIN)

    def keep_writing(key: str) -> None:
        gateway.scheduler._backlog.add(keep_writing, [key])

    keep_writing("noisy")
    gateway.serve_hostnames(PRIVATE_CA_NAME)
    await gateway.certificate(PRIVATE_CA_NAME)


# ---- several gateways ----


async def test_the_order_of_a_dead_gateway_is_taken_over_when_its_lease_expires(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = PRIVATE_CA_NAME
    gateway = await fleet.start(hostnames=[])
    await gateway.store(CertificateRecord((name,), holder="dead"))
    entry = gateway.bucket.records.get(certificate_key(name))
    assert entry is not None
    gateway.serve_hostnames(name)
    assert (await gateway.listed(name))["next_order_at"] == entry.time + 60
    with pytest.raises(Conflict):
        await gateway.orders.renew(name)

    monkeypatch.setattr(inventory, "LEASE_TTL_SECONDS", 1.0)
    monkeypatch.setattr(admission, "LEASE_TTL_SECONDS", 1.0)
    await gateway.store(CertificateRecord((name,), holder="dead"))
    assert not (await gateway.certificate(name)).holder


async def test_a_slow_order_renews_its_lease_and_releases_it_on_shutdown(
    fleet: Fleet, pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(OrderLease.keep_alive, "__defaults__", (0.05,))
    observer = await fleet.start(pebble, hostnames=[], name="observer")
    pebble.freeze()
    try:
        gateway = await fleet.start(pebble)
        await observer.wait_for(lambda record: record.holder == "first")
        await until(lambda: observer.pending.get(KEY) == PendingOrder((NAME,), {}))
        for _ in range(3):
            revision = observer.bucket.revision(KEY)
            await until(lambda: observer.bucket.revision(KEY) > revision)  # noqa: B023 - awaited
        await fleet.stop(gateway)
        await observer.wait_for(lambda record: not record.holder)
    finally:
        pebble.thaw()


async def test_an_idle_gateway_keeps_reporting_that_it_is_present(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(propagation, "HEARTBEAT_SECONDS", 0.05)
    gateway = await fleet.start(hostnames=[])
    await gateway.certificate(BASE_DOMAIN)
    key = propagation._key("first")
    for _ in range(5):
        revision = gateway.bucket.revision(key)
        await until(lambda: gateway.bucket.revision(key) > revision)  # noqa: B023 - awaited here


async def test_a_tenant_gets_half_of_the_certificates_under_a_base_domain(
    fleet: Fleet, pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The share holds for a burst of apps, and the apps that must wait cause no writes."""
    base = "apps.example.com"
    monkeypatch.setitem(authorities.PUBLIC_CAS, pebble.directory, pebble.directory)
    monkeypatch.setattr(limits, "DOMAIN_CERTIFICATES", limits.Limit(10, 7 * DAY, DAY))
    monkeypatch.setattr(PreflightChecks, "check_http", AsyncMock(return_value=""))
    gateway = await fleet.start(pebble, hostnames=())
    gateway.settings = gateway.settings.model_copy(update={"base_domains": (base,)})
    gateway.scheduler.configure()
    names = [f"greedy{number}.{base}" for number in range(12)]

    async def add_apps(tenant: str, *hostnames: str) -> None:
        app_ids = frozenset(name.partition(".")[0] for name in hostnames)
        for app_id in app_ids:
            await gateway.state.write(register(app_id=app_id, tenant=tenant))
        gateway.service.apply(gateway.state.state, StateDiff({ROUTING: app_ids}))

    def issued() -> int:
        return sum(bool(gateway.record(name).chain) for name in names)

    await add_apps("greedy", *names)

    def limited() -> list[str]:
        return [name for name in names if gateway.service.view.coverage(name).error == "limits"]

    await until(lambda: issued() + len(limited()) == len(names))
    assert issued() == 4
    assert not any(gateway.bucket.records.get(certificate_key(name)) for name in limited())

    # An order that starts just after its app was deleted is still charged to the tenant.
    inventory, runner = gateway.scheduler._inventory, gateway.scheduler._runner
    site = inventory.site(min(limited()))
    assert site is not None
    app_ids = frozenset(name.partition(".")[0] for name in names)
    await gateway.state.commit(lambda _: dict.fromkeys(map(app_key, app_ids)))
    await runner.run(site)
    assert issued() == 4
    gateway.service.apply(gateway.state.state, StateDiff({ROUTING: app_ids}))
    await until(lambda: not limited())
    await add_apps("greedy", *names)
    await until(lambda: len(limited()) == 8)

    # Other names in the same registered domain come out of the same share.
    await runner.run(replace(site, names=("greedy.example.com",), under_base=False))
    assert inventory.obstacles["greedy.example.com"] is admission.Obstacle.LIMITS
    await add_apps("modest", f"shop.{base}")
    await gateway.certificate(f"shop.{base}")

    # The gateway's own certificates still fit after the apps have used up the limit.
    names += [f"platform{number}.{base}" for number in range(4)]
    await add_apps("default", *names[12:])
    await until(lambda: issued() == 7 and len(limited()) == 9)
    gateway.settings = gateway.settings.model_copy(update={"hostnames": (f"api.{base}",)})
    gateway.scheduler.configure()
    await gateway.certificate(f"api.{base}")

    # A renewal never waits. For a new name, only the operator's request overrides our count.
    name = next(name for name in names if gateway.record(name).chain)
    before = gateway.record(name)
    assert await runner.renew(name, ends_pause=False)
    await gateway.certificate(name, after=before)
    name = min(limited())
    assert await runner.renew(name, ends_pause=False)
    await gateway.wait_for(lambda record: record.renewal_requested, name)
    waiting = inventory.site(name)
    assert waiting is not None
    assert await runner.run(waiting) > 0
    assert not gateway.record(name).chain
    assert await runner.renew(name)
    await gateway.certificate(name)
