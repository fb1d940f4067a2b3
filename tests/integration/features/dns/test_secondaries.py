"""Tests for configured secondaries against the DNS server."""

import contextlib
import time
from collections.abc import AsyncIterator, Callable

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
from tests.support.dns.secondaries import secondary_table, tsig_secret
from tests.support.dns.tcp_client import (
    connected,
    framed_query,
    is_at_eof,
    read_dns_response,
    serving,
)
from tests.support.dns.zone_gateways import start
from tests.support.jetstream_api import back_up, restore_bucket
from tests.support.servers import WAIT_TIMEOUT, Nats
from tests.support.state_stores import BUCKET, fill, generate_apps, until


async def test_busy_clients_do_not_lock_out_a_secondary(monkeypatch: pytest.MonkeyPatch) -> None:
    """Busy clients cannot lock out a secondary, however its address is written."""
    monkeypatch.setattr(server, "_MIN_IDLE_SECONDS", 2 * WAIT_TIMEOUT)
    table = SecondaryConfig.model_validate(secondary_table("ns2", "[0:0::1]:53"))
    async with (
        serving("127.0.0.1", "::1", connections=1) as dns_server,
        connected(dns_server) as (other_reader, other_writer),
    ):
        Secondaries(
            DnsConfig.model_construct(secondary=(table,)),
            [tsig_secret("ns2")],
            dns_server.responder,
            None,
        )
        other_writer.write(framed_query())
        await read_dns_response(other_reader)
        query = dns.message.make_query("a.z.", "A")
        assert (
            await dns.asyncquery.tcp(query, "::1", WAIT_TIMEOUT, dns_server.addresses[1][1])
        ).answer
        assert await is_at_eof(other_reader)


@contextlib.asynccontextmanager
async def fresh_gateway(nats_server: Nats) -> AsyncIterator[Callable[[], int]]:
    """Run a gateway without saved state, and yield a function that returns its catalog serial."""
    (gateway,) = await start(nats_server, 1)
    table = SecondaryConfig.model_validate(secondary_table("ns2", catalog="cat.test"))
    settings = DnsConfig.model_construct(secondary=(table,))
    catalog_zones = Secondaries(
        settings, [tsig_secret("ns2")], Responder(bytes(16), 0, time.time), gateway.writer
    )
    gateway.on_change = lambda state, diff: catalog_zones.apply_state(state, changed_zones(diff))
    try:
        catalog_zones.start()
        await until(lambda: catalog_zones._serial)
        yield lambda: next(iter(catalog_zones.primary._catalogs.values())).serial
    finally:
        await catalog_zones.stop()
        await gateway.stop()


async def test_the_serial_of_a_catalog_rises_after_a_restore(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Secondaries ignore a lower serial. The clock raises it if no gateway saw the restore."""
    async with Nats(jetstream=True) as nats_server, await nats.connect(nats_server.url) as client:
        async with fresh_gateway(nats_server) as serial:
            backup, known = await back_up(client, BUCKET), serial() + 200
            await fill(client, generate_apps(200))
            await until(lambda: serial() == known)
            await restore_bucket(client, BUCKET, backup)
            await until(lambda: is_higher(serial(), known))
            known = serial()
        await restore_bucket(client, BUCKET, backup)
        monkeypatch.setattr(secondaries, "_EPOCH", secondaries._EPOCH - 3_600)  # an hour later
        async with fresh_gateway(nats_server) as serial:
            await until(lambda: is_higher(serial(), known))
