"""Usage stays within its share of the storage of NATS, and keeps only what is still needed."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from datetime import date
from pathlib import Path

import pytest

from smartgw.features.usage import storage
from smartgw.features.usage.formats import UsageUnavailable
from smartgw.features.usage.service import RemoteDocument, UsageLedger, delete_old_copies, today
from smartgw.settings.gateway import Settings
from smartgw.state.keyvalue import KeyValue
from smartgw.telemetry.usage_row import UsageKey
from smartgw_hosts.nats_client.client import NatsClient
from tests.support.processes.servers import Nats
from tests.support.samples.usage import metered

CAPACITY = 4_000_000
FILLER_BYTES = 50_000


@contextlib.asynccontextmanager
async def small_nats(folder: Path) -> AsyncIterator[tuple[UsageLedger, KeyValue]]:
    required = {"cluster": "c1", "base_domains": ["a.example"], "host_networks": ["127.0.0.0/8"]}
    settings = Settings.model_validate({**required, "gateway": "gw-1", "state": {"dir": folder}})
    with Nats(f'jetstream {{ store_dir: "{folder}/nats", max_file_store: {CAPACITY} }}') as nats:
        client = NatsClient([nats.url], name="one")
        ledger = UsageLedger(settings, client)
        await client.start()
        await client.wait_connected()
        try:
            assert ledger._kv is not None
            await ledger._kv.ensure(1)
            yield ledger, ledger._kv
        finally:
            await ledger.stop()
            await client.stop()


async def problems_at(ledger: UsageLedger, kv: KeyValue, size: float) -> list[str]:
    """Fill the bucket up to a size, and return the problems that the next check finds."""
    for number in range(int(size // FILLER_BYTES)):
        await kv.put(f"filler.{number}", bytes(FILLER_BYTES))
    await ledger._check_bucket()
    return [finding.type.id for finding in ledger.faults()]


async def test_usage_stops_at_its_limit_and_leaves_room_for_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "_ASK_SECONDS", 0.0)
    async with small_nats(tmp_path) as (ledger, kv):
        assert await problems_at(ledger, kv, 0.55 * CAPACITY) == []
        assert await problems_at(ledger, kv, 0.65 * CAPACITY) == ["usage_storage_low"]
        assert await problems_at(ledger, kv, 0.8 * CAPACITY) == ["usage_storage_full"]
        assert (await kv.describe())["config"]["max_bytes"] == -1

        ledger.add([metered(UsageKey("chat", "key1", tenant="acme"), calls=1, units=5)])
        await ledger._write()
        assert await kv.keys("tables.>") == []
        assert len(await kv.keys(f"{today()}.>") or ()) == 1, "budgets still get their copy"
        assert await asyncio.to_thread(lambda: list(tmp_path.glob("usage/*/tables.*")))
        with pytest.raises(UsageUnavailable, match="storage limit"):
            await ledger.store_remote(RemoteDocument(today(), "edge", "acme", "a", 0, b"{}"), 9)
        state = KeyValue(kv._requests, "smartgw")
        await state.ensure(1)
        assert await state.put("keys.revoked", bytes(FILLER_BYTES))

        for number in range(40):
            await kv.put(f"filler.{number}", b"")
        assert await problems_at(ledger, kv, 0) == []
        await ledger._write()
        assert len(await kv.keys("tables.>") or ()) == 1


async def test_the_operators_limit_is_kept_and_an_abandoned_trial_is_ended(tmp_path: Path) -> None:
    async with small_nats(tmp_path) as (ledger, kv):
        await kv.update(await kv.describe(), max_bytes=1_000_000)
        assert await problems_at(ledger, kv, 800_000) == ["usage_storage_low"]
        assert await problems_at(ledger, kv, 950_000) == ["usage_storage_full"]
        description = await kv.describe()
        assert description["config"]["max_bytes"] == 1_000_000
        metadata = description["config"]["metadata"] | {storage._TRIAL: "1"}
        await kv.update(description, metadata=metadata)
        await ledger._check_bucket()
        assert await problems_at(ledger, kv, 0) == []
        assert (await kv.describe())["config"]["max_bytes"] == -1


async def test_only_the_copies_of_earlier_months_are_deleted(tmp_path: Path) -> None:
    old, last_month = "2026-12-31.c1.gw-1.17.copy-0", "2027-01-31.c1.gw-1.17.copy-3"
    kept = [
        "2027-02-01.c1.gw-1.17.copy-0",
        "2026-12-31.c1.gw-1.17.0",  # 0.1.0 has no other record of this usage
        "2026-12-31.remote.edge.acme.0123456789abcdef.0",
        "tables.2026-12-31.7.c1.gw-1.17.0",
    ]
    keys = [old, last_month, *kept]
    async with small_nats(tmp_path) as (_, kv):
        for key in keys:
            await kv.put(key, b"{}")
        await delete_old_copies(kv, date(2027, 2, 1))
        assert [key for key in keys if await kv.get(key)] == [last_month, *kept]
        await delete_old_copies(kv, date(2027, 2, 2))
        assert [key for key in keys if await kv.get(key)] == kept
