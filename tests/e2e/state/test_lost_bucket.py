"""A new gateway must not make the others drop their copies of a lost bucket."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.cli.main import main
from smartgw.features.apps.records import app_key, register
from smartgw.features.changes.backup import restore
from smartgw.features.changes.backup.archive import BackupError
from smartgw.state import jetstream
from smartgw.state.buckets import RESTORE_KEY
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.processes.servers import Nats
from tests.support.state.jetstream_api import back_up, jetstream_request, restore_bucket
from tests.support.state.state_stores import BUCKET, StoreGroup


def reports_loss(gateway: Gateway) -> bool:
    problems = json.loads(gateway.internal("/api/v3/problems")[1])["problems"]
    return any(
        problem["id"] == "bucket_lost" and not problem["resolved_at"] for problem in problems
    )


def test_a_new_gateway_rejects_writes_until_the_bucket_is_restored(tmp_path: Path) -> None:
    nats = Nats(jetstream=True).start()
    cluster = Cluster("eu-1", nats)
    try:
        running = cluster.gateway()
        wait_until(lambda: running.internal("/api/v3/apps/shop", "PUT", {})[0] < 300)
        file = str(tmp_path / "backup")
        assert main(["backup", "create", file, "--config", str(running.config)]) == 0
        jetstream_request(nats, f"$JS.API.STREAM.DELETE.{jetstream.stream('smartgw')}")
        wait_until(lambda: reports_loss(running), description=running.log)

        fresh = cluster.gateway()
        wait_until(lambda: reports_loss(fresh), description=fresh.log)
        wait_until(lambda: fresh.internal("/api/v3/apps/blog", "PUT", {})[0] != 503)
        status, body = fresh.internal("/api/v3/apps/blog", "PUT", {})
        assert (status, b"bucket_lost" in body) == (409, True)
        assert running.internal("/api/v3/apps/shop")[0] == 200

        assert main(["backup", "restore", file, "--config", str(fresh.config)]) == 0
        wait_until(lambda: fresh.internal("/api/v3/apps/shop")[0] == 200, description=fresh.log)
        wait_until(lambda: fresh.internal("/api/v3/apps/blog", "PUT", {})[0] < 300)
    finally:
        cluster.stop()
        nats.stop()


@pytest.mark.extended
def test_a_new_gateway_does_not_edit_a_record_whose_change_was_lost() -> None:
    async def lose_a_write(gateway: Gateway) -> None:
        others = StoreGroup(nats)
        try:
            backup = await back_up(await others.client(), BUCKET)
            assert gateway.internal("/api/v3/apps/shop", "PUT", {"limit": 7})[0] < 300
            await restore_bucket(await others.client(), BUCKET, backup)
        finally:
            await others.stop()

    nats = Nats(jetstream=True).start()
    cluster = Cluster("eu-1", nats)
    try:
        running = cluster.gateway()
        wait_until(lambda: running.internal("/api/v3/apps/shop", "PUT", {})[0] < 300)
        asyncio.run(lose_a_write(running))
        wait_until(lambda: reports_loss(running), description=running.log)

        fresh = cluster.gateway()
        wait_until(lambda: reports_loss(fresh), description=fresh.log)
        wait_until(lambda: fresh.internal("/api/v3/apps/shop")[0] == 200)
        status, body = fresh.internal("/api/v3/apps/shop", "PATCH", {"plain_http": True})
        assert (status, b"bucket_lost" in body) == (409, True)

        assert main(["backup", "restore", "--from-gateway", "--config", str(running.config)]) == 0
        wait_until(lambda: json.loads(fresh.internal("/api/v3/apps/shop")[1])["limit"] == 7)
        assert fresh.internal("/api/v3/apps/shop", "PATCH", {"plain_http": True})[0] == 200
    finally:
        cluster.stop()
        nats.stop()


@pytest.mark.extended
@pytest.mark.parametrize("was_interrupted", [False, True])
def test_a_repair_that_discards_later_changes_needs_force(was_interrupted: bool) -> None:
    async def lose_a_write_and_continue(gateway: Gateway) -> None:
        others = StoreGroup(nats)
        try:
            backup = await back_up(await others.client(), BUCKET)
            assert gateway.internal("/api/v3/apps/shop", "PUT", {})[0] < 300
            gateway.terminate()
            await restore_bucket(await others.client(), BUCKET, backup)
            unaware = await others.add()
            for limit in range(1, 6):
                await unaware.store.write(register(app_id="blog", limit=limit))
            moved = replace(register(app_id="wiki"), owner="eu-1", owner_epoch=7)
            await unaware.store.write(moved)
            if was_interrupted:
                await others.put(RESTORE_KEY, b"{}")
        finally:
            await others.stop()

    nats = Nats(jetstream=True).start()
    cluster = Cluster("eu-1", nats)
    try:
        gateway = cluster.gateway()
        wait_until(lambda: gateway.internal("/api/v3/apps/wiki", "PUT", {})[0] < 300)
        asyncio.run(lose_a_write_and_continue(gateway))
        gateway.start()
        wait_until(lambda: reports_loss(gateway), description=gateway.log)
        command = ["backup", "restore", "--from-gateway", "--config", str(gateway.config)]
        assert main(command) == 1
        assert main([*command, "--force"]) == 0
        wait_until(lambda: not reports_loss(gateway), description=gateway.log)
        assert gateway.internal("/api/v3/apps/shop")[0] == 200
        assert gateway.internal("/api/v3/apps/blog")[0] == 404
        assert json.loads(gateway.internal("/api/v3/apps/wiki")[1])["owner_epoch"] == 7
    finally:
        cluster.stop()
        nats.stop()


@pytest.mark.extended
def test_an_interrupted_repair_does_not_permit_an_older_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def fail(*_: object) -> None:
        raise BackupError("NATS restarted")

    async def delete_a_record_and_begin_a_restore() -> None:
        others = StoreGroup(nats)
        try:
            subject = jetstream.subject(BUCKET, app_key("shop"))
            await (await others.client()).request(subject, b"", headers=jetstream.DELETION)
            await others.put(RESTORE_KEY, b"{}")
        finally:
            await others.stop()

    nats = Nats(jetstream=True).start()
    cluster = Cluster("eu-1", nats)
    try:
        gateway = cluster.gateway()
        wait_until(lambda: gateway.internal("/api/v3/apps/wiki", "PUT", {})[0] < 300)
        file = str(tmp_path / "backup")
        assert main(["backup", "create", file, "--config", str(gateway.config)]) == 0
        assert gateway.internal("/api/v3/apps/shop", "PUT", {})[0] < 300
        gateway.terminate()
        jetstream_request(nats, f"$JS.API.STREAM.DELETE.{jetstream.stream(BUCKET)}")
        command = ["backup", "restore", "--only", "state", "--config", str(gateway.config)]
        with monkeypatch.context() as patch:
            patch.setattr(restore, "_apply", fail)
            assert main([*command, "--from-gateway"]) == 1
        assert main([*command, file]) == 1
        assert "changes made after the backup" in capsys.readouterr().err
        assert main([*command, "--from-gateway"]) == 0

        asyncio.run(delete_a_record_and_begin_a_restore())
        assert main([*command, "--from-gateway"]) == 1
        assert "on a machine that has them" in capsys.readouterr().err
        assert main([*command, "--from-gateway", "--force"]) == 0
    finally:
        cluster.stop()
        nats.stop()


def test_a_zone_can_be_edited_after_a_restore_that_has_not_changed_it(tmp_path: Path) -> None:
    zone = "/api/v3/dns/zones/example.org."
    record = f"{zone}/rrsets/www.example.org./A"
    nats = Nats(jetstream=True).start()
    cluster = Cluster("eu-1", nats)
    try:
        gateway = cluster.gateway()
        body = {"nameservers": ["ns.example.com."]}
        wait_until(lambda: gateway.internal(zone, "PUT", body)[0] < 300)
        file = str(tmp_path / "backup")
        assert main(["backup", "create", file, "--config", str(gateway.config)]) == 0
        jetstream_request(nats, f"$JS.API.STREAM.DELETE.{jetstream.stream('smartgw')}")
        wait_until(lambda: reports_loss(gateway), description=gateway.log)
        assert main(["backup", "restore", file, "--config", str(gateway.config)]) == 0
        wait_until(lambda: gateway.internal("/api/v3/apps/shop", "PUT", {})[0] < 300)
        status, response = gateway.internal(record, "PUT", {"ttl": 60, "rdata": ["192.0.2.1"]})
        assert status == 201, response
    finally:
        cluster.stop()
        nats.stop()
