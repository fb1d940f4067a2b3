"""Sends the topics to one worker: first their current values, then each change (contract 11.1).

A worker that lags is not queued more messages. The feed only remembers which topics and keys are
due, and looks their values up when the channel has room.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from smartgw.proxy.worker.channel import Ack, Channel, Message, Publication, Signal
from smartgw.proxy.worker.drain import DrainStep
from smartgw.proxy.worker.topics import (
    APPS,
    APPS_COMMITTED,
    DeferredTopic,
    KeyedTopic,
    Stage,
    Topic,
)


class Retained(NamedTuple):
    """The current value of a topic, and how often the topic was published.

    The value of a keyed topic is a dict or a `LazyTable`.
    """

    value: Any
    version: int


class LazyTable(NamedTuple):
    """The table of a keyed topic whose values are computed only when they are sent."""

    get: Callable[[str], object]
    keys: Callable[[], Iterable[str]]


class Feed:
    """The topics' way to one worker process. It ends with that process.

    Attributes:
        sent: The last version of each topic that was sent completely, by name.
        acknowledged: The last version of each topic that the worker has acknowledged, by name.
    """

    def __init__(self, channel: Channel, retained: Mapping[Topic[Any], Retained]) -> None:
        self.channel = channel
        self.sent = Counter[str]()
        self.acknowledged = Counter[str]()
        self._retained = retained
        self._due: dict[Topic[Any], dict[str, None]] = {}
        self._linked: list[Collection[str]] = []
        self._wake = asyncio.Event()
        self._replayed = False
        self._resume_due = False
        for topic, (value, _) in retained.items():
            self.changed(topic, value.keys() if isinstance(topic, KeyedTopic) else ())

    def changed(
        self, topic: Topic[Any], keys: Iterable[str] = (), linked: Sequence[Collection[str]] = ()
    ) -> None:
        """Mark a topic, or some of its keys, as due. Repeated changes are sent once."""
        if topic.stage is Stage.IMMEDIATE:
            self.channel.notify(topic, self._retained[topic].value)
            return
        self._due.setdefault(topic, {}).update(dict.fromkeys(keys))
        self._linked += linked
        self._wake.set()

    def order(self, step: DrainStep) -> None:
        """Send a step of a drain. A worker resumes only after it has the whole state."""
        self._resume_due = step is DrainStep.RESUME and not self._replayed
        if not self._resume_due:
            self.channel.send(step)

    async def run(self, accepting: Callable[[], bool]) -> None:
        """Send the whole state, let the worker accept clients if it may, then send each change."""
        await self._send_due()
        self.channel.send(Signal.ACCEPT if accepting() else Signal.STAND_BY)
        self._replayed = True
        if self._resume_due:
            self.order(DrainStep.RESUME)
        while True:
            await self._wake.wait()
            self._wake.clear()
            await self._send_due()

    async def _send_due(self) -> None:
        while self._due:
            due, self._due = self._due, {}
            linked, self._linked = self._linked, []
            # A later state may have other parts of a change than the keys that are due (16.2).
            current = {topic: self._retained[topic] for topic in due}
            for topic in sorted(due, key=lambda one: one.stage):
                value, version = current[topic]
                if isinstance(topic, KeyedTopic):
                    for part in topic.split(due[topic], value.get):
                        await self._send(Publication(topic.name, part))
                else:
                    deferred = isinstance(topic, DeferredTopic)
                    await self._send(Publication(topic.name, value, deferred))
                if topic is APPS:
                    await self._send(Publication(APPS_COMMITTED.name, linked))
                if topic.acknowledged:
                    self.channel.send(Ack(topic.name, version))
                self.sent[topic.name] = version

    async def _send(self, message: Message) -> None:
        self.channel.send(message)
        # Let other tasks run even if the worker keeps up.
        await asyncio.sleep(0)
        await self.channel.room()
