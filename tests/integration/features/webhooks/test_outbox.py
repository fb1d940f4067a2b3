"""The queue of a webhook, on a real NATS server."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from unittest.mock import Mock

import pytest

from smartgw.control.event_source import EventSource, Observation
from smartgw.features.webhooks import outbox as outbox_module
from smartgw.features.webhooks.outbox import RETENTION_SECONDS, Outbox
from smartgw.features.webhooks.queue import Event, Failure, Queue, queue_bucket
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue, NatsRequester
from smartgw_hosts.nats_client.client import NatsClient
from tests.support.processes.servers import WAIT_TIMEOUT, Nats

SOURCE = EventSource(name="lamp", states=("on", "off"), final_state="gone", observe=Mock())


@pytest.fixture(scope="module")
def server() -> Iterator[Nats]:
    nats = Nats(jetstream=True).start()
    yield nats
    nats.stop()


@pytest.fixture
async def bucket(server: Nats) -> AsyncIterator[KeyValue]:
    connected = asyncio.Event()
    client = NatsClient([server.url], name="test", on_state=lambda _: connected.set())
    bucket = queue_bucket(NatsRequester(client, "_INBOX.test"), secrets.token_hex(4))
    bucket.timeout = WAIT_TIMEOUT
    await client.start()
    await connected.wait()
    await bucket.create(1)
    yield bucket
    await client.stop()


class Leader:
    """An outbox whose endpoint rejects all events about the subjects `bad` and `busy`."""

    def __init__(self, bucket: KeyValue, webhook_id: str) -> None:
        self.outbox = Outbox(Queue(bucket, webhook_id), lambda _: True, self._send)
        self._attempts: list[str] = []

    async def _send(self, event: Event) -> Failure | None:
        self._attempts.append(f"{event.data['name']} {event.type.removeprefix('lamp.')}")
        return {"bad": Failure("rejected"), "busy": Failure("later", 10)}.get(event.data["name"])

    async def observe(self, source: EventSource = SOURCE, **states: str | None) -> None:
        observed = {
            name: Observation(subject=name, state=state, audience=(), identity={"name": name})
            for name, state in states.items()
        }
        await self.outbox.reconcile(source, observed, 0)

    async def attempts(self, now: float = 0) -> list[str]:
        self._attempts = []
        while await self.outbox.deliver(now):
            pass
        return self._attempts


async def lead(bucket: KeyValue, webhook_id: str = "one") -> Leader:
    leader = Leader(bucket, webhook_id)
    await leader.outbox.load()
    return leader


async def test_a_successor_sends_what_was_queued_and_what_was_missed(bucket: KeyValue) -> None:
    first = await lead(bucket)
    await first.observe(same="on", queued="on", missed="on", removed="on")
    await first.attempts()
    await first.observe(same="on", queued="off", missed="on", removed="on")
    second = await lead(bucket)
    await second.observe(same="on", queued="on", missed="off")
    assert sorted(await second.attempts()) == [
        "missed off",
        "queued off",
        "queued on",
        "removed gone",
    ]
    with pytest.raises(JetStreamError):
        await first.observe(missed="off")


async def test_an_unknown_subject_is_not_gone(bucket: KeyValue) -> None:
    leader = await lead(bucket)
    await leader.observe(a="on")
    await leader.observe(a=None)
    await leader.observe(replace(SOURCE, is_over=lambda _: False))
    assert await leader.attempts() == ["a on"]


async def test_a_remembered_subject_is_reported_once(bucket: KeyValue) -> None:
    source = replace(SOURCE, final_state="")
    seen = Observation(
        subject="a", state="on", audience=(), identity={"name": "a"}, remember_until=10
    )
    attempts = []
    for now, observed in ((0, {"a": seen}), (1, {}), (2, {"a": seen}), (10, {})):
        leader = await lead(bucket)
        await leader.outbox.reconcile(source, observed, now)
        attempts += await leader.attempts(now)
    assert attempts == ["a on"]
    assert not await Queue(bucket, "one").entries()


async def test_a_rejected_event_backs_off_alone_and_expires(bucket: KeyValue) -> None:
    leader = await lead(bucket)
    await leader.observe(bad="on")
    assert [now for now in range(20) if await leader.attempts(now)] == [0, 1, 3, 7, 15]
    await leader.observe(bad="on", good="on")
    assert await leader.attempts(20) == ["good on"]
    assert leader.outbox.summary.error == "rejected"
    await leader.attempts(RETENTION_SECONDS + 1)
    assert (leader.outbox.summary.pending, leader.outbox.summary.dropped) == (0, 1)


async def test_a_requested_pause_holds_all_events_and_loses_none(bucket: KeyValue) -> None:
    leader = await lead(bucket)
    await leader.observe(busy="on")
    assert await leader.attempts(0) == ["busy on"]
    await leader.observe(busy="on", good="on")
    assert [now for now in range(10) if await leader.attempts(now)] == []
    assert await leader.attempts(10) == ["good on", "busy on"]


@pytest.mark.parametrize(
    ("types", "expected"),
    [(["lamp.on"], ["a on"]), (["lamp.on", "lamp.dim"], ["a dim"]), (["lamp.off"], [])],
)
async def test_a_webhook_gets_the_most_specific_type_that_it_lists(
    bucket: KeyValue, types: list[str], expected: list[str]
) -> None:
    leader = Leader(bucket, "one")
    leader.outbox = Outbox(Queue(bucket, "one"), types.__contains__, leader._send)
    seen = Observation(
        subject="a", state="dim", broader_state="on", audience=(), identity={"name": "a"}
    )
    await leader.outbox.reconcile(SOURCE, {"a": seen}, 0)
    assert await leader.attempts() == expected


async def test_a_full_queue_drops_only_its_own_oldest_events(bucket: KeyValue) -> None:
    await (await lead(bucket, "quiet")).observe(a="on")
    noisy = await lead(bucket)
    for number in range(20):
        await noisy.observe(a=str(number))
    assert await noisy.attempts() == [f"a {number}" for number in range(12, 20)]
    assert noisy.outbox.summary.dropped == 12
    await Queue(bucket, "one").clear()
    assert not await Queue(bucket, "one").entries()
    assert await (await lead(bucket, "quiet")).attempts() == ["a on"]


async def test_gone_subjects_are_limited(bucket: KeyValue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox_module, "MAX_FINAL_ENTRIES", 1)
    leader = await lead(bucket)
    await leader.observe(a="on", b="on")
    await leader.observe()
    assert await leader.attempts() == ["a on", "a gone"]
    assert leader.outbox.summary.dropped == 2
    assert not await Queue(bucket, "one").entries()


@pytest.mark.slow
async def test_a_successor_loads_ten_thousand_subjects(bucket: KeyValue) -> None:
    await (await lead(bucket)).observe(SOURCE, **dict.fromkeys(map(str, range(10_000)), "on"))
    assert len(await (await lead(bucket)).attempts()) == 10_000


async def test_a_single_change_overtakes_a_mass_of_changes(bucket: KeyValue) -> None:
    leader = await lead(bucket)
    await leader.observe(SOURCE, **dict.fromkeys(map(str, range(30)), "off"))
    await leader.observe(replace(SOURCE, name="problem"), outage="opened")
    assert "outage problem.opened" in (await leader.attempts())[:2]


async def test_an_urgent_event_replaces_the_undelivered_one_and_its_backoff(
    bucket: KeyValue,
) -> None:
    urgent = replace(SOURCE, final_state="", is_urgent=True)
    leader = await lead(bucket)
    await leader.observe(urgent, bad="off")
    assert await leader.attempts() == ["bad off"]
    await leader.observe(urgent, bad="on")
    assert await leader.attempts() == ["bad on"]
    assert leader.outbox.summary.pending == 1
    await leader.observe(urgent)
    assert (await leader.attempts(now=100), leader.outbox.summary.pending) == ([], 0)
