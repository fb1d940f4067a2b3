"""Tests that a gateway stays in sync with the bucket under failures (smartgw/state/watcher.py)."""

import asyncio
import json
import random
from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest

from smartgw.features.apps.queries import changed_apps
from smartgw.features.apps.records import app_key, register
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.interface import StateUnavailable
from smartgw.state.jetstream import JetStreamError, entry, parse_delivery_metadata, parse_response
from smartgw.state.watcher import BucketConsumer, BucketFollower, WatchInterrupted
from smartgw.state.writer import RESPONSE_TIMEOUT
from smartgw_hosts.nats_client.queue import Delivery
from tests.support.problems.reported_errors import problem_lines
from tests.support.state.jetstream_api import back_up, mark_as_restored, restore_bucket
from tests.support.state.state_stores import (
    BUCKET,
    GatewayStore,
    StoreGroup,
    fill,
    generate_apps,
    until,
)

STREAM = jetstream.stream(BUCKET)


def drop_messages(gateway: GatewayStore, lost: set[int]) -> None:
    """Drop the upcoming bucket messages with these indexes, as a full queue would."""
    feeds = gateway.nats.queue.subscriptions
    feed = next(feed for subject, feed in feeds.items() if ".p." in subject)
    handler, numbers = feed.handler, iter(range(1_000_000))

    def lossy(delivery: Delivery) -> None:
        if delivery.reply.startswith("$JS.ACK") and next(numbers) in lost:
            return
        handler(delivery)

    feed.handler = lossy


async def test_a_lost_message_is_detected(gateways: StoreGroup) -> None:
    """R16: a gap is detected promptly and triggers a resync, whichever message is lost."""
    first_gateway, second_gateway = await gateways.add(), await gateways.add()
    drop_messages(second_gateway, {0, 5, 6, 19})
    for number in range(20):
        await first_gateway.store.write(register(app_id=f"app-{number}"))
    await gateways.wait_converged()
    assert second_gateway.store.counters["watch_gaps"] >= 1
    assert second_gateway.store.counters["resyncs"] == 1
    assert len(second_gateway.store.state.records) == 20


@pytest.mark.usefixtures("long_nats_timeouts")
async def test_reconciliation_repairs_undetected_losses(gateways: StoreGroup) -> None:
    """Control plane: periodic full reconciliation recovers a missed message."""
    first_gateway, second_gateway = await gateways.add(), await gateways.add(reconcile=0.3)
    await fill(await gateways.client(), generate_apps(200, 1))
    await gateways.wait_converged()
    view = second_gateway.store._view
    take, rng = view.add_entry, random.Random(1)

    def lossy_take(entry: KeyValueEntry, *, from_sync: bool) -> None:
        if from_sync or rng.random() < 0.5:
            take(entry, from_sync=from_sync)

    view.add_entry = lossy_take  # type: ignore[method-assign]
    for number in range(10):
        await first_gateway.store.write(register(app_id=f"app-{number}", limit=7))
        await first_gateway.store.delete(app_key(f"app-{number + 100}"))
        await first_gateway.store.write(register(app_id=f"new-{number}"))
    # Compare the applied state, because the last revision itself may have been dropped.
    await until(lambda: second_gateway.store.state.digest == first_gateway.store.state.digest)
    assert second_gateway.store.counters["missed_changes"] > 0
    assert second_gateway.store.counters["watch_gaps"] == 0


@pytest.mark.usefixtures("long_nats_timeouts")
async def test_a_full_resync_changes_nothing(gateways: StoreGroup) -> None:
    """R09: a full resync during writes adds, removes and moves nothing on its own."""
    first_gateway, second_gateway = await gateways.add(), await gateways.add(reconcile=0.1)
    await fill(await gateways.client(), generate_apps(200, 1))
    await gateways.wait_converged()
    resyncs_before, changes = second_gateway.store.counters["resyncs"], len(second_gateway.changes)
    written = 0
    while written < 100 or second_gateway.store.counters["resyncs"] < resyncs_before + 3:
        assert written < 5_000, "the whole is not read again"
        written += 1
        await first_gateway.store.write(register(app_id=f"app-{written % 100}", limit=written))
        await asyncio.sleep(0.01)
        assert len(second_gateway.store.state.records) == 200
    await gateways.wait_converged()
    assert second_gateway.store.counters["missed_changes"] == 0
    touched = {app_id for diff in second_gateway.changes[changes:] for app_id in changed_apps(diff)}
    assert touched == {f"app-{number}" for number in range(100)}


async def test_deleted_consumers_are_recreated(gateways: StoreGroup) -> None:
    """R16: subscriptions recover, whoever deleted them."""
    first_gateway, second_gateway = await gateways.add(), await gateways.add()
    await first_gateway.store.write(register(app_id="a"))
    names = (await gateways.jetstream_request(f"$JS.API.CONSUMER.NAMES.{STREAM}"))["consumers"]
    assert len(names) == 2, "one for each gateway; that of a reading was given back"
    for name in names:
        await gateways.jetstream_request(jetstream.consumer_delete_subject(BUCKET, name))
    await gateways.put(app_key("b"), b"{}")
    await gateways.wait_converged()
    assert len(second_gateway.store.state.records) == 2


async def test_a_change_outlasts_the_consumer_that_it_waits_for(gateways: StoreGroup) -> None:
    """A consumer disappears when its server leaves the cluster."""
    gateway = await gateways.add()
    (name,) = (await gateways.jetstream_request(f"$JS.API.CONSUMER.NAMES.{STREAM}"))["consumers"]
    drop_messages(gateway, {0})
    await gateways.put(app_key("a"), b"{}")
    # The write conflicts with the dropped one, and waits for the consumer to deliver it.
    writing = asyncio.create_task(gateway.store.write(register(app_id="a", limit=5)))
    await asyncio.sleep(0.05)
    await gateways.jetstream_request(jetstream.consumer_delete_subject(BUCKET, name))
    stored = await writing
    assert gateway.store.state.records.get(app_key("a")) == stored
    assert problem_lines(gateway.store.findings()) == []


def misroute_pulls(monkeypatch: pytest.MonkeyPatch, attempts: int) -> None:
    """Send the first pulls for each consumer to a subject without subscribers.

    A server in a cluster responds in the same way until it has learned of a new consumer.
    """
    pull = jetstream.pull
    sent: Counter[str] = Counter()

    def misrouted(bucket: str, name: str, **options: Any) -> tuple[str, bytes]:
        subject, request = pull(bucket, name, **options)
        sent[name] += 1
        return "nowhere" if sent[name] <= attempts else subject, request

    monkeypatch.setattr(jetstream, "pull", misrouted)


@pytest.mark.usefixtures("long_nats_timeouts")
async def test_writes_continue_until_a_new_consumer_is_reachable(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    misroute_pulls(monkeypatch, attempts=2)
    store = (await gateways.add(reconcile=0.1)).store
    written = 0
    while store.counters["resyncs"] < 3:
        written += 1
        await store.write(register(app_id="shop", limit=written))
        await asyncio.sleep(0.01)
    assert store.counters["sessions"] == 1


async def test_a_consumer_that_never_becomes_reachable_is_replaced(
    gateways: StoreGroup, caplog: pytest.LogCaptureFixture
) -> None:
    store = (await gateways.add(reconcile=0.1)).store
    await store.write(register(app_id="shop"))
    with pytest.MonkeyPatch.context() as monkeypatch:
        misroute_pulls(monkeypatch, attempts=1_000_000)
        await until(lambda: "no heartbeat from the JetStream consumer" in caplog.text)
    await gateways.put(app_key("blog"), b"{}")
    await until(lambda: len(store.state.records) == 2)


def test_an_established_consumer_without_responders_has_failed() -> None:
    consumer = BucketConsumer(Mock(), bucket=BUCKET, name="gw-1", inbox="inbox", seen=0)
    consumer.handle_status(b"NATS/1.0 100 Idle Heartbeat\r\n\r\n")
    with pytest.raises(WatchInterrupted, match="status 503"):
        consumer.handle_status(b"NATS/1.0 503\r\n\r\n")


async def test_a_sync_fails_while_a_received_change_is_held_back(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A gateway would otherwise release its waiting writes before it has applied a move."""
    writer, reader = await gateways.add(), await gateways.add()
    with monkeypatch.context() as patch:
        # The reader has skipped a superseded write, and more writes are always pending.
        patch.setattr(reader.store._view, "_partial", True)
        patch.setattr(reader.store._view, "_behind", lambda: True)
        await writer.store.write(register(app_id="shop"))
        patch.setattr("smartgw.state.store.CHANGE_TIMEOUT", RESPONSE_TIMEOUT + 0.5)
        with pytest.raises(StateUnavailable, match="timed out"):
            await reader.store.sync_with_quorum()
    await reader.store.sync_with_quorum()
    assert reader.store.state.stored(app_key("shop")) is not None


async def test_a_sync_does_not_wait_for_a_purged_write(
    gateways: StoreGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A full read would bring the state to the bucket's last revision.
    monkeypatch.setattr(BucketFollower, "_resync_delay", lambda _: 300.0)
    writer = await gateways.add()
    await writer.store.write(register(app_id="shop"))
    saved = writer.store.state
    purged = await writer.store.write(register(app_id="blog"))
    only_blog = {"filter": jetstream.subject(BUCKET, app_key("blog"))}
    await gateways.jetstream_request(f"$JS.API.STREAM.PURGE.{STREAM}", only_blog)
    restarted = await gateways.add(restored=(saved, 0.0))
    await restarted.store.sync_with_quorum()
    assert restarted.store.state.revision < purged.revision


async def test_the_state_survives_a_purged_bucket(gateways: StoreGroup) -> None:
    """Control plane: a purge sends no message, and is reported at the next resync."""
    store = (await gateways.add(reconcile=0.3)).store
    await fill(await gateways.client(), generate_apps(50, 1))
    digest = await gateways.wait_converged()
    await gateways.jetstream_request(f"$JS.API.STREAM.PURGE.{STREAM}")
    await until(lambda: "smartgw backup restore" in store.fault)
    assert store.state.digest == digest


async def test_the_state_survives_a_lost_bucket(gateways: StoreGroup) -> None:
    """The applied state is kept when the bucket is deleted or recreated empty.

    Writes are rejected, so that the first write does not become the entire state.
    """
    first_gateway, second_gateway = await gateways.add(), await gateways.add()
    await fill(await gateways.client(), generate_apps(50, 1))
    digest = await gateways.wait_converged()
    await gateways.jetstream_request(f"$JS.API.STREAM.DELETE.{STREAM}")
    for gateway in (first_gateway, second_gateway):
        await until(lambda gateway=gateway: "is gone" in gateway.store.fault)  # type: ignore[misc]
        with pytest.raises(StateUnavailable, match="smartgw backup restore"):
            await gateway.store.write(register(app_id="x"))
    request = jetstream.create_bucket_request(BUCKET, 1)
    await gateways.jetstream_request(request[0], json.loads(request[1]))
    await until(lambda: "new and empty" in first_gateway.store.fault)
    with pytest.raises(StateUnavailable, match="new and empty"):
        await first_gateway.store.delete(app_key("app-1"))
    assert first_gateway.store.state.digest == second_gateway.store.state.digest == digest
    await gateways.put("begin", b"anew")
    await until(lambda: "lacks changes" in first_gateway.store.fault)
    await mark_as_restored(await gateways.client(), BUCKET)
    assert await gateways.wait_converged() != digest
    assert [key for key, _ in first_gateway.store.state.records.items()] == ["begin"]
    await first_gateway.store.write(register(app_id="x"))


async def test_a_bucket_restored_from_a_backup_is_one_change(gateways: StoreGroup) -> None:
    """Control plane: a restore is applied as one swap, even if revisions go backward."""
    first_gateway, second_gateway = await gateways.add(), await gateways.add()
    await fill(await gateways.client(), generate_apps(500, 2))
    await first_gateway.store.write(register(app_id="kept", label="kept"))
    digest = await gateways.wait_converged()
    backup = await back_up(await gateways.client(), BUCKET)
    for number in range(30):
        await first_gateway.store.delete(app_key(f"app-{number}"))
        await first_gateway.store.write(register(app_id=f"new-{number}"))
    await gateways.wait_converged()
    changes = [len(gateway.changes) for gateway in (first_gateway, second_gateway)]
    await restore_bucket(await gateways.client(), BUCKET, backup)
    await mark_as_restored(await gateways.client(), BUCKET)
    await until(
        lambda: first_gateway.store.state.digest == second_gateway.store.state.digest == digest
    )
    await gateways.wait_converged()
    assert [len(gateway.changes) for gateway in (first_gateway, second_gateway)] == [
        count + 1 for count in changes
    ]
    expected = {f"{prefix}-{n}" for prefix in ("app", "new") for n in range(30)}
    assert (
        changed_apps(first_gateway.changes[-1])
        == changed_apps(second_gateway.changes[-1])
        == expected
    )
    stored = first_gateway.store.state.stored(app_key("kept"))
    assert stored is not None
    rewritten = await second_gateway.store.write(register(app_id="kept", limit=5), stored.revision)
    assert rewritten.revision > stored.revision


async def test_a_bucket_restored_while_disconnected_is_detected(gateways: StoreGroup) -> None:
    """Control plane: restarted revision numbers are detected even after they have caught up."""
    first_gateway = await gateways.add()
    await fill(await gateways.client(), generate_apps(20, 1))
    backup = await back_up(await gateways.client(), BUCKET)
    for number in range(5):
        await first_gateway.store.write(register(app_id=f"app-{number}", limit=1))
    before = first_gateway.store.state
    await first_gateway.stop()
    await restore_bucket(await gateways.client(), BUCKET, backup)
    await mark_as_restored(await gateways.client(), BUCKET)
    new_gateway = await gateways.add()
    for number in range(3, 15):
        await new_gateway.store.write(register(app_id=f"app-{number}", limit=2))
    assert new_gateway.store.state.revision > before.revision
    rewritten = await gateways.add(restored=(before, 0.0), reconcile=0.3)
    await until(lambda: rewritten.store.state.digest == new_gateway.store.state.digest)


async def test_silence_is_noticed(gateways: StoreGroup) -> None:
    """Control plane: reads report their staleness as soon as updates stop arriving."""
    gateway = await gateways.add()
    await gateway.store.write(register(app_id="a"))
    gateways.nats.freeze()
    await until(lambda: not gateway.store.live)
    gateways.nats.thaw()
    await until(lambda: gateway.store.live)
    await gateway.store.write(register(app_id="b"))


async def test_many_gateways_start_at_once(gateways: StoreGroup) -> None:
    """Control plane: a missing bucket is created exactly once, by whichever gateway is first."""
    await asyncio.gather(*(gateways.add() for _ in range(5)))
    await gateways.all[3].store.write(register(app_id="a"))
    await gateways.wait_converged()
    config = (await gateways.jetstream_request(jetstream.bucket_info_subject(BUCKET)))["config"]
    assert config["max_msgs_per_subject"] == BucketKind.STATE.history
    assert (config["num_replicas"], config["discard"]) == (1, "new")


async def test_an_unsatisfiable_replica_count_is_reported(gateways: StoreGroup) -> None:
    """Control plane: the gateway reports when NATS cannot provide the configured replicas."""
    gateway = await gateways.add(wait=False, replicas=3)
    await until(lambda: "replicas > 1 not supported" in gateway.store.fault)
    await gateways.add()
    await until(lambda: gateway.store.live)
    assert "replicated on 1 NATS servers instead of 3" in problem_lines(gateway.store.findings())[0]


@pytest.mark.parametrize("payload", [b"", b"[]", b"x", b"[" * 9999, b'{"error":{"err_code":"x"}}'])
def test_a_malformed_reply_is_rejected(payload: bytes) -> None:
    """R16: anything other than a valid JetStream reply is rejected."""
    with pytest.raises(JetStreamError):
        parse_response(payload)


@pytest.mark.parametrize(
    "reply", ["", "x", "$JS.ACK", "$JS.ACK.a.b.1.2.3.x.5", "a.b.c.d.e.f.1.2.3"]
)
def test_a_message_that_is_not_from_a_consumer_is_ignored(reply: str) -> None:
    """R16: an arbitrary message sent to the inbox is not treated as a bucket update."""
    with pytest.raises(ValueError, match=r"not delivered|invalid literal"):
        parse_delivery_metadata(reply)


def test_the_position_is_parsed_from_the_ack_subject() -> None:
    """ADR-15: the subject is parsed both with and without a domain and account."""
    short = parse_delivery_metadata("$JS.ACK.KV_x.gw-1.1.42.7.1796004708238585603.3")
    assert (short.consumer, short.revision, short.count, short.pending) == ("gw-1", 42, 7, 3)
    assert short == parse_delivery_metadata(
        "$JS.ACK.hub.acc.KV_x.gw-1.1.42.7.1796004708238585603.3.random"
    )
    assert entry("x", "$KV.x.", b"", b"", short) is None
    assert entry("x", "$KV.y.a", b"", b"", short) is None
    marker = b"NATS/1.0\r\nNats-Marker-Reason: MaxAge\r\n\r\n"
    assert entry("x", "$KV.x.a", b"", marker, short) == KeyValueEntry("a", None, 42, short.time)
