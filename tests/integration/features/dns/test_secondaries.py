"""Tests for configured secondaries against the DNS server (8.7)."""

import contextlib
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import dns.asyncquery
import dns.message
import nats
import pytest

from smartgw.features.dns import secondaries
from smartgw.features.dns.records import changed_zones
from smartgw.features.dns.secondaries import Secondaries
from smartgw.features.dns.settings import DnsConfig, SecondaryConfig
from smartgw_dns import server
from smartgw_dns.respond import Responder
from smartgw_dns.zones.edits import is_higher
from tests.support.dns.secondaries import secondary_table
from tests.support.dns.tcp_client import answer, asked, connected, ended, serving
from tests.support.dns.zone_gateways import start
from tests.support.jetstream_api import back_up, restore_bucket
from tests.support.servers import PATIENCE, Nats
from tests.support.state_stores import BUCKET, fill, many, until


async def test_busy_strangers_do_not_keep_a_secondary_out(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """8.7: otherwise the secondary's zone would expire. Any notation of its address matches."""
    monkeypatch.setattr(server, "_MIN_IDLE_SECONDS", 2 * PATIENCE)
    table = SecondaryConfig.model_validate(secondary_table(tmp_path, "ns2", "[0:0::1]:53"))
    async with (
        serving("127.0.0.1", "::1", connections=1) as made,
        connected(made) as (stranger, asking),
    ):
        Secondaries(DnsConfig.model_construct(secondary=(table,)), made.responder, None)
        asking.write(asked())
        await answer(stranger)
        query = dns.message.make_query("a.z.", "A")
        assert (await dns.asyncquery.tcp(query, "::1", PATIENCE, made.addresses[1][1])).answer
        assert await ended(stranger)


@contextlib.asynccontextmanager
async def started_anew(bus: Nats, folder: Path) -> AsyncIterator[Callable[[], int]]:
    """Run a gateway without saved state, and yield a function that returns its catalog serial."""
    (gateway,) = await start(bus, 1)
    table = SecondaryConfig.model_validate(secondary_table(folder, "ns2", catalog="cat.test"))
    settings = DnsConfig.model_construct(secondary=(table,))
    made = Secondaries(settings, Responder(bytes(16), 0, time.time), gateway.writer)
    gateway.follow = lambda desired, difference: made.apply_state(
        desired, changed_zones(difference)
    )
    try:
        made.start()
        await until(lambda: made._serial)
        yield lambda: next(iter(made.primary._catalogs.values())).serial
    finally:
        await made.stop()
        await gateway.stop()


async def test_the_serial_of_a_catalog_rises_after_a_restore(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """8.8: secondaries ignore a lower serial. The clock raises it if no gateway saw the restore."""
    async with Nats(jetstream=True) as bus, await nats.connect(bus.url) as client:
        async with started_anew(bus, tmp_path) as serial:
            backup, known = await back_up(client, BUCKET), serial() + 200
            await fill(client, many(200))
            await until(lambda: serial() == known)
            await restore_bucket(client, BUCKET, backup)
            await until(lambda: is_higher(serial(), known))
            known = serial()
        await restore_bucket(client, BUCKET, backup)
        monkeypatch.setattr(secondaries, "_EPOCH", secondaries._EPOCH - 3_600)  # an hour later
        async with started_anew(bus, tmp_path) as serial:
            await until(lambda: is_higher(serial(), known))
