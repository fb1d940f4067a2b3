"""Tests that a gateway stays in sync with the bucket under failures (smartgw/state/watcher.py)."""

import asyncio
import json
import random

import pytest

from smartgw.features.apps.queries import changed_apps
from smartgw.features.apps.records import app_key, register
from smartgw.state import jetstream
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.interface import StateUnavailable
from smartgw.state.jetstream import JetStreamError, entry, parse_delivery_metadata, parse_response
from smartgw_hosts.nats_client.queue import Delivery
from tests.support.jetstream_api import back_up, restore_bucket
from tests.support.reported_errors import told as faults_told
from tests.support.state_stores import BUCKET, Gateways, OneGateway, fill, many, until

STREAM = jetstream.stream(BUCKET)


def lose(gateway: OneGateway, lost: set[int]) -> None:
    """Drop the upcoming bucket messages with these indexes, as a full queue would."""
    feeds = gateway.bus.queue.subscriptions
    feed = next(feed for subject, feed in feeds.items() if ".p." in subject)
    handler, numbers = feed.handler, iter(range(1_000_000))

    def lossy(delivery: Delivery) -> None:
        if delivery.reply.startswith("$JS.ACK") and next(numbers) in lost:
            return
        handler(delivery)

    feed.handler = lossy


async def test_a_message_that_does_not_arrive_is_noticed(gateways: Gateways) -> None:
    """R16: a gap is detected promptly and triggers a resync, whichever message is lost."""
    one, other = await gateways.add(), await gateways.add()
    lose(other, {0, 5, 6, 19})
    for number in range(20):
        await one.store.write(register(app_id=f"app-{number}"))
    await gateways.agree()
    assert other.store.counters["watch_gaps"] >= 1
    assert other.store.counters["resyncs"] == 1
    assert len(other.store.state.records) == 20


@pytest.mark.usefixtures("steady_bus")
async def test_what_was_missed_all_the_same_heals_itself(gateways: Gateways) -> None:
    """Control plane: periodic full reconciliation recovers a missed message."""
    one, other = await gateways.add(), await gateways.add(reconcile=0.3)
    await fill(await gateways.client(), many(200, 1))
    await gateways.agree()
    view = other.store._view
    take, chance = view.add_entry, random.Random(1)

    def forgetful(entry: KeyValueEntry, *, from_sync: bool) -> None:
        if from_sync or chance.random() < 0.5:
            take(entry, from_sync=from_sync)

    view.add_entry = forgetful  # type: ignore[method-assign]
    for number in range(10):
        await one.store.write(register(app_id=f"app-{number}", limit=7))
        await one.store.delete(app_key(f"app-{number + 100}"))
        await one.store.write(register(app_id=f"new-{number}"))
    # Compare the applied state, because the last revision itself may have been dropped.
    await until(lambda: other.store.state.digest == one.store.state.digest)
    assert other.store.counters["missed_changes"] > 0
    assert other.store.counters["watch_gaps"] == 0


@pytest.mark.usefixtures("steady_bus")
async def test_reading_the_whole_changes_nothing(gateways: Gateways) -> None:
    """R09: a full resync during writes adds, removes and moves nothing on its own."""
    one, other = await gateways.add(), await gateways.add(reconcile=0.1)
    await fill(await gateways.client(), many(200, 1))
    await gateways.agree()
    begun, changes = other.store.counters["resyncs"], len(other.changes)
    written = 0
    while written < 100 or other.store.counters["resyncs"] < begun + 3:
        assert written < 5_000, "the whole is not read again"
        written += 1
        await one.store.write(register(app_id=f"app-{written % 100}", limit=written))
        await asyncio.sleep(0.01)
        assert len(other.store.state.records) == 200
    await gateways.agree()
    assert other.store.counters["missed_changes"] == 0
    touched = {
        app_id for difference in other.changes[changes:] for app_id in changed_apps(difference)
    }
    assert touched == {f"app-{number}" for number in range(100)}


async def test_its_consumers_are_taken_away(gateways: Gateways) -> None:
    """R16: subscriptions recover, whoever deleted them."""
    one, other = await gateways.add(), await gateways.add()
    await one.store.write(register(app_id="a"))
    names = (await gateways.ask(f"$JS.API.CONSUMER.NAMES.{STREAM}"))["consumers"]
    assert len(names) == 2, "one for each gateway; that of a reading was given back"
    for name in names:
        await gateways.ask(jetstream.consumer_delete_subject(BUCKET, name))
    await gateways.put(app_key("b"), b"{}")
    await gateways.agree()
    assert len(other.store.state.records) == 2


async def test_the_bucket_is_emptied(gateways: Gateways) -> None:
    """Control plane: a purge sends no message and takes effect at the next resync."""
    one = await gateways.add(reconcile=0.3)
    other = await gateways.add(reconcile=0.3)
    await fill(await gateways.client(), many(50, 1))
    await gateways.agree()
    await gateways.ask(f"$JS.API.STREAM.PURGE.{STREAM}")
    await until(lambda: not len(one.store.state.records) and not len(other.store.state.records))
    stored = await one.store.write(register(app_id="app-1"), 0)
    assert stored.revision == 51
    await gateways.agree()


async def test_a_lost_bucket_takes_nothing_with_it(gateways: Gateways) -> None:
    """11.2: the applied state is kept when the bucket is deleted or recreated empty.

    Writes are rejected, so that the first write does not become the entire state.
    """
    one, other = await gateways.add(), await gateways.add()
    await fill(await gateways.client(), many(50, 1))
    digest = await gateways.agree()
    await gateways.ask(f"$JS.API.STREAM.DELETE.{STREAM}")
    for gateway in (one, other):
        await until(lambda gateway=gateway: "is gone" in gateway.store.fault)  # type: ignore[misc]
        with pytest.raises(StateUnavailable, match="smartgw restore"):
            await gateway.store.write(register(app_id="x"))
    question = jetstream.create_bucket_request(BUCKET, 1)
    await gateways.ask(question[0], json.loads(question[1]))
    await until(lambda: "new and empty" in one.store.fault)
    with pytest.raises(StateUnavailable, match="new and empty"):
        await one.store.delete(app_key("app-1"))
    assert one.store.state.digest == other.store.state.digest == digest
    await gateways.put("begin", b"anew")
    assert await gateways.agree() != digest
    assert [key for key, _ in one.store.state.records.items()] == ["begin"]
    await one.store.write(register(app_id="x"))


async def test_a_bucket_restored_from_a_backup_is_one_change(gateways: Gateways) -> None:
    """Control plane: a restore is applied as one swap, even if revisions go backward."""
    one, other = await gateways.add(), await gateways.add()
    await fill(await gateways.client(), many(500, 2))
    await one.store.write(register(app_id="kept", label="kept"))
    digest = await gateways.agree()
    backup = await back_up(await gateways.client(), BUCKET)
    for number in range(30):
        await one.store.delete(app_key(f"app-{number}"))
        await one.store.write(register(app_id=f"new-{number}"))
    await gateways.agree()
    changes = [len(gateway.changes) for gateway in (one, other)]
    await restore_bucket(await gateways.client(), BUCKET, backup)
    await until(lambda: one.store.state.digest == other.store.state.digest == digest)
    await gateways.agree()
    assert [len(gateway.changes) for gateway in (one, other)] == [count + 1 for count in changes]
    expected = {f"{prefix}-{n}" for prefix in ("app", "new") for n in range(30)}
    assert changed_apps(one.changes[-1]) == changed_apps(other.changes[-1]) == expected
    stored = one.store.state.stored(app_key("kept"))
    assert stored is not None
    again = await other.store.write(register(app_id="kept", limit=5), stored.revision)
    assert again.revision > stored.revision


async def test_a_bucket_that_went_back_while_we_were_away(gateways: Gateways) -> None:
    """Control plane: restarted revision numbers are detected even after they have caught up."""
    one = await gateways.add()
    await fill(await gateways.client(), many(20, 1))
    backup = await back_up(await gateways.client(), BUCKET)
    for number in range(5):
        await one.store.write(register(app_id=f"app-{number}", limit=1))
    before = one.store.state
    await one.stop()
    await restore_bucket(await gateways.client(), BUCKET, backup)
    two = await gateways.add()
    for number in range(3, 15):
        await two.store.write(register(app_id=f"app-{number}", limit=2))
    assert two.store.state.revision > before.revision
    again = await gateways.add(restored=(before, 0.0), reconcile=0.3)
    await until(lambda: again.store.state.digest == two.store.state.digest)


async def test_silence_is_noticed(gateways: Gateways) -> None:
    """Control plane: reads report their staleness as soon as updates stop arriving."""
    gateway = await gateways.add()
    await gateway.store.write(register(app_id="a"))
    gateways.nats.freeze()
    await until(lambda: not gateway.store.live)
    gateways.nats.thaw()
    await until(lambda: gateway.store.live)
    await gateway.store.write(register(app_id="b"))


async def test_many_gateways_start_at_once(gateways: Gateways) -> None:
    """Control plane: a missing bucket is created exactly once, by whichever gateway is first."""
    await asyncio.gather(*(gateways.add() for _ in range(5)))
    await gateways.all[3].store.write(register(app_id="a"))
    await gateways.agree()
    config = (await gateways.ask(jetstream.bucket_info_subject(BUCKET)))["config"]
    assert config["max_msgs_per_subject"] == jetstream.HISTORY
    assert (config["num_replicas"], config["discard"]) == (1, "new")


async def test_replicas_that_are_not_to_be_had(gateways: Gateways) -> None:
    """Control plane: the gateway reports when NATS cannot provide the configured replicas."""
    gateway = await gateways.add(wait=False, replicas=3)
    await until(lambda: "replicas > 1 not supported" in gateway.store.fault)
    await gateways.add()
    await until(lambda: gateway.store.live)
    assert "replicated on 1 NATS servers instead of 3" in faults_told(gateway.store.findings())[0]


@pytest.mark.parametrize("payload", [b"", b"[]", b"x", b"[" * 9999, b'{"error":{"err_code":"x"}}'])
def test_what_is_no_answer(payload: bytes) -> None:
    """R16: anything other than a valid JetStream reply is rejected."""
    with pytest.raises(JetStreamError):
        parse_response(payload)


@pytest.mark.parametrize(
    "reply", ["", "x", "$JS.ACK", "$JS.ACK.a.b.1.2.3.x.5", "a.b.c.d.e.f.1.2.3"]
)
def test_what_was_not_delivered_by_a_consumer(reply: str) -> None:
    """R16: an arbitrary message sent to the inbox is not treated as a bucket update."""
    with pytest.raises(ValueError, match=r"not delivered|invalid literal"):
        parse_delivery_metadata(reply)


def test_where_a_message_stands() -> None:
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
