"""The secondaries of the settings at the wire server (8.7)."""

from pathlib import Path

import dns.asyncquery
import dns.message
import pytest

from smartgw.config.dns import DnsConfig, SecondaryConfig
from smartgw.zones.secondaries import Secondaries
from smartgw_dns import server
from tests.dns.test_server import answer, asked, connected, ended, serving
from tests.dns_secondaries import secondary_table
from tests.servers import PATIENCE


async def test_busy_strangers_do_not_keep_a_secondary_out(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """8.7: else it would get no change, and fall silent after EXPIRE. Any spelling names it."""
    monkeypatch.setattr(server, "_LEAST_IDLE_SECONDS", 2 * PATIENCE)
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
