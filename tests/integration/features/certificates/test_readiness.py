"""A gateway is ready only when its handshakes find the stored certificates."""

import asyncio
import contextlib
import sqlite3
import ssl
from pathlib import Path

import pytest

from smartgw.app import SmartGateway
from smartgw.base import startup
from smartgw.features.certificates import bucket as bucket_module
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.bucket_file import RecordCache
from smartgw.features.certificates.data.validity import CERTIFICATE_NEEDED
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.settings.model import settings_model
from smartgw.state import comparison, jetstream, watcher
from smartgw_hosts import keyfile
from smartgw_hosts.nats_client.client import NatsClient
from tests.support.in_process.gateway import BASE_DOMAIN, in_process_gateway
from tests.support.in_process.workers import TaskLauncher
from tests.support.processes.servers import Nats, free_port
from tests.support.state.state_stores import until

BUCKET = "smartgw-certs"
SHOP = f"shop.{BASE_DOMAIN}"


def listeners():
    listen = {kind: [f"127.0.0.1:{free_port()}"] for kind in ("http", "https")}
    return listen | {"internal": f"127.0.0.1:{free_port()}"}


def certificates_of(core):
    return next(each for each in core.features if isinstance(each, CertificatesFeature))


async def has_certificate(core) -> bool:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    host, port = core.settings.listen.https[0].split(":")
    try:
        _, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname=SHOP)
    except OSError:
        return False
    served = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return BASE_DOMAIN.encode() in served


async def test_only_a_gateway_without_a_copy_waits_for_the_certificates(tmp_path, monkeypatch):
    keyfile.load_or_generate(tmp_path / "encryption.seed")
    encryption = {"key_file": str(tmp_path / "encryption.seed")}
    shared = {"acme.directories": ["local"], "domains.probe": False}
    may_read, end_sync = asyncio.Event(), RecordBucket.end_sync

    async def slow_end_sync(bucket, full_sync):
        await may_read.wait()
        await end_sync(bucket, full_sync)

    @contextlib.asynccontextmanager
    async def second_gateway(settings):
        state = {"bucket": "smartgw", "replicas": 1, "dir": str(tmp_path / "g2")}
        sections = {
            "cluster": "east",
            "gateway": "g2",
            "host_networks": ["127.0.0.0/8"],
            "listen": listeners(),
            "nats": {"servers": settings.nats.servers},
            "state": state,
            "encryption": encryption,
            "processes": {"workers": 1},
            "log": {"access": "off", "audit": "off"},
        }
        gateway = SmartGateway(settings_model().model_validate(sections), TaskLauncher())
        try:
            await gateway.start()
            yield gateway.core
        finally:
            await gateway.stop()

    async with in_process_gateway(shared, listen=listeners(), encryption=encryption) as first:
        await first.ok("PUT apps/shop", {})
        await until(lambda: certificates_of(first.core).coverage(SHOP).not_after)
        monkeypatch.setattr(RecordBucket, "end_sync", slow_end_sync)
        async with second_gateway(first.core.settings) as core:
            waiting = ("certificates: the bucket has not been read yet",)
            await until(lambda: core.readiness.check().missing == waiting)
            findings = [*certificates_of(core).findings()]
            for feature in core.features:
                findings += await feature.check(asyncio.get_running_loop().time())
            assert CERTIFICATE_NEEDED not in [finding.type for finding in findings]
            assert not await has_certificate(core)
            may_read.set()
            await until(lambda: core.readiness.ready)
            assert await has_certificate(core)
            await core.settle()

        monkeypatch.setattr(RecordBucket, "start", lambda _: None)
        async with second_gateway(first.core.settings) as core:
            await until(lambda: core.readiness.ready)
            assert await has_certificate(core)


@pytest.mark.usefixtures("long_nats_timeouts")
@pytest.mark.parametrize("fault", [None, "changed value", "no checksums", "purged record"])
async def test_a_restart_reads_the_bucket_only_if_the_copy_differs(
    tmp_path: Path, monkeypatch, fault
):
    monkeypatch.setattr(comparison, "SAMPLE_SIZE", 1)
    monkeypatch.setattr(comparison, "SMALL_BUCKET_KEYS", 10)
    monkeypatch.setattr(comparison, "REPLICATION_SECONDS", 0)
    monkeypatch.setattr(watcher, "_MIN_RESYNC_SECONDS", 0.05)
    monkeypatch.setattr(bucket_module, "ANNOUNCE_DELAY_SECONDS", 0)
    path = tmp_path / "certificates.db"

    @contextlib.asynccontextmanager
    async def running(url):
        records = RecordCache(path)
        client = NatsClient((url,), name="gw", on_state=lambda up: bucket.on_bus(up))
        bucket = RecordBucket(client, "_INBOX.gw", BUCKET, 1, 0.05, records, lambda _: None)
        bucket.start()
        await client.start()
        try:
            await until(lambda: bucket.loaded)
            yield bucket
        finally:
            await bucket.stop()
            await client.stop()
            records.close()

    async with Nats(jetstream=True) as server:
        async with running(server.url) as bucket:
            for number in range(50):
                await bucket.overwrite(f"other.{number}", b"value")
            await until(lambda: bucket._follower.counters["comparisons"])
            await bucket.overwrite("other.0", None)  # its marker must not hide a lost record
            if fault == "purged record":
                only_one = f'{{"filter":"{jetstream.subject(BUCKET, "other.30")}"}}'.encode()
                await bucket._kv.call(f"$JS.API.STREAM.PURGE.{jetstream.stream(BUCKET)}", only_one)
        with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as file:
            if fault == "changed value":
                file.execute("UPDATE records SET value = ? WHERE key = 'other.30'", (b"valve",))
            elif fault == "no checksums":
                file.execute("DROP TABLE checksums")
        async with running(server.url) as bucket:
            counters = bucket._follower.counters
            await until(lambda: counters["comparisons"] >= 3)
            assert (counters["resyncs"] > 0) == (fault is not None)
            assert not bucket.records.has_unverified_values()
            entry = bucket.records.get("other.30")
            assert entry is None if fault == "purged record" else entry.value == b"value"


async def test_a_list_says_whether_certificates_may_be_missing(tmp_path, capsys):
    name, line = "www.example.org", "GET certificates?sort=not_after&app=shop"
    keyfile.load_or_generate(tmp_path / "encryption.seed")
    machine = {"listen": listeners(), "encryption": {"key_file": str(tmp_path / "encryption.seed")}}
    async with in_process_gateway({"domains.probe": False}, **machine) as gateway:
        await gateway.ok("PUT apps/shop", {"hostnames": [name]})
        with startup.starting():
            await gateway.set({"acme.directories": ["local"]})
            await until(lambda: certificates_of(gateway.core).service)
            listed = await gateway.ok(line)
            assert (listed["certificates"], listed["complete"]) == ([], False)
            assert (await gateway.ok("GET certificates?renew=false"))["complete"]
            assert await gateway.run("certs") == 0
            assert "may be missing" in capsys.readouterr().out
        await until(lambda: certificates_of(gateway.core).service.scheduler.knows_all)
        listed = await gateway.ok(line)
        assert [row["name"] for row in listed["certificates"]] == [name]
        assert listed["complete"]
