"""Tracks challenge propagation across gateways, and cross-cluster checks (contract 9.2, 9.3).

Each gateway reports in the bucket which revision all of its processes serve. The gateway that runs
an order waits for these reports before it asks the CA to validate.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass, field, replace
from hashlib import blake2b
from typing import Final

from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import decode, encode
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_hosts.tasks import end

GATEWAYS: Final = "gateways"
PATIENCE: Final = 10.0
"""Seconds to wait for a gateway. Later orders skip a gateway that did not respond."""
PRESENT: Final = 6 * 3_600.0
"""Seconds between an idle gateway's reports. After two missed reports it is considered gone."""
MOST_LOOKS: Final = 100
"""The maximum number of concurrent checks, and of stored check results."""
_FORGOTTEN: Final = 7 * 86_400.0
"""Seconds after its last write until a gateway's report is deleted."""
_STEP: Final = 0.02

_log = logging.getLogger(__name__)

Look = Callable[[str, str, str], Awaitable[str]]
"""Fetches a challenge, given a hostname, token and expected body. Returns an error or ""."""


@dataclass(frozen=True, slots=True)
class Witness:
    """The status that one gateway publishes in the bucket.

    Attributes:
        shows: The bucket revision that all of the gateway's processes serve.
        seen: The results of checks run for other clusters, by token. Empty means success.
        seals: The ID of the key that the gateway encrypts secrets with.
    """

    cluster: str
    gateway: str
    shows: int = 0
    seen: dict[str, str] = field(default_factory=dict)
    seals: str = ""


class Witnesses:
    """Publishes this gateway's report and tracks the reports of the other gateways.

    `sync_barrier` returns a function that says whether all processes of this gateway have applied
    the changes made before the barrier was created.
    """

    def __init__(
        self,
        bucket: RecordBucket,
        own: Witness,
        shown: Callable[[], Callable[[], bool]],
        look: Look,
    ) -> None:
        self._bucket = bucket
        self._shown = shown
        self._look = look
        self._own = own
        self._key = _key(own.gateway)
        self._others: dict[str, tuple[float, Witness]] = {}
        self._silent: set[str] = set()
        self._looks: set[asyncio.Task[None]] = set()
        self._wake = asyncio.Event()
        self._heard = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start publishing this gateway's report."""
        self._task = asyncio.create_task(self._run(), name="certificate reports")

    async def stop(self) -> None:
        """Stop publishing and cancel running checks."""
        await end(*self._looks, self._task)

    def changed(self, key: str) -> None:
        """Process a changed gateway report."""
        entry = self._bucket.records.get(key)
        self._others.pop(key, None)
        self._silent.discard(key)
        if key == self._key and entry is None:
            # The bucket was restored. Without this record, no gateway would wait for this one.
            self.confirm(self._bucket.known[1])
        if key != self._key and entry is not None and entry.value is not None:
            try:
                self._others[key] = entry.time, Witness(**decode(entry.value))
            except (ValueError, TypeError) as error:
                _log.error("certificates: ignoring an invalid gateway report: %s", error)
        self._heard.set()

    def confirm(self, revision: int) -> None:
        """Schedule a report that this gateway serves a revision that another gateway waits for."""
        # Revisions restart at 1 in a recreated bucket.
        shows = min(self._own.shows, self._bucket.known[1])
        self._own = replace(self._own, shows=max(shows, revision))
        self._wake.set()

    def look(self, holder: str, name: str, token: str, answer: str) -> None:
        """Run an HTTP preflight check on behalf of a gateway in another cluster."""
        asking = self._others.get(_key(holder))
        if asking is None or asking[1].cluster == self._own.cluster:
            return

        async def see() -> None:
            found = await self._look(name, token, answer)
            seen = {**self._own.seen, token: found}
            self._own = replace(self._own, seen=dict([*seen.items()][-MOST_LOOKS:]))
            self._wake.set()

        if len(self._looks) < MOST_LOOKS and token not in self._own.seen:
            task = asyncio.create_task(see(), name="certificate preflight")
            self._looks.add(task)
            task.add_done_callback(self._looks.discard)

    def share(self, key: str) -> float:
        """Return a stable hash of the key and this gateway's name, in the range [0, 1)."""
        return _share(self._own.gateway, key)

    def is_ours(self, key: str) -> bool:
        """Return whether rendezvous hashing assigns the task with this key to this gateway."""
        there = [_share(one.gateway, key) for _, one in self._there()]
        return self.share(key) >= max(there, default=0.0)

    def seal_otherwise(self) -> bool:
        """Return whether any other gateway encrypts secrets with a different key."""
        return any(one.seals != self._own.seals for _, one in self._there())

    async def agree(self, revision: int) -> None:
        """Wait until all gateways serve this revision of the bucket."""
        while self._bucket.known[1] < revision:  # noqa: ASYNC110 - updated by another task
            await asyncio.sleep(_STEP)
        await self._all_show()

        def late() -> list[str]:
            return [key for key, one in self._there() if one.shows < revision]

        await self._until(lambda: not late(), PATIENCE)
        self._silent.update(late())

    async def fault_elsewhere(self, token: str, clusters: int) -> str:
        """Return an error from the other clusters' preflight checks, or "" if they passed.

        The checks pass when `clusters` other clusters succeed, or all of them if there are fewer.
        """
        there = {one.cluster for _, one in self._there()} - {self._own.cluster}
        enough = min(clusters, len(there))

        def found() -> dict[str, str]:
            seen = dict.fromkeys(there, "the check timed out")
            for _, one in self._there():
                # A cluster passes if any one of its gateways succeeds.
                if token in one.seen and seen.get(one.cluster):
                    seen[one.cluster] = one.seen[token]
            return seen

        def decided() -> bool:
            return [*found().values()].count("") >= enough or all(
                token in one.seen for _, one in self._there() if one.cluster in there
            )

        await self._until(decided, PATIENCE)
        if [*found().values()].count("") >= enough:
            return ""
        return next(f"{fault} (from {cluster})" for cluster, fault in found().items() if fault)

    def _there(self) -> Iterator[tuple[str, Witness]]:
        since = time.time() - 2 * PRESENT
        for key, (at, one) in self._others.items():
            if at > since and key not in self._silent:
                yield key, one

    async def _all_show(self) -> None:
        """Wait until all processes of this gateway have applied the known bucket changes."""
        shown = self._shown()
        while not shown():  # noqa: ASYNC110 - no cross-process event to wait on
            await asyncio.sleep(_STEP)

    async def _until(self, done: Callable[[], bool], seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not done():
                    self._heard.clear()
                    await self._heard.wait()

    async def _run(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PRESENT):
                    await self._wake.wait()
            self._wake.clear()
            own = self._own
            await self._all_show()
            entry = self._bucket.records.get(self._key)
            try:
                revision = 0 if entry is None else entry.revision
                await self._bucket.write(self._key, encode(asdict(own)), revision)
                gone = time.time() - _FORGOTTEN
                for key in [key for key, (at, _) in self._others.items() if at < gone]:
                    await self._bucket.write(key, None, self._bucket.revision(key))
            except (Conflict, StateUnavailable):
                # Our last write has not been delivered back to us yet, or NATS is unavailable.
                await asyncio.sleep(10 * _STEP)
                self._wake.set()


def _key(gateway: str) -> str:
    return f"{GATEWAYS}.{gateway.encode().hex()}"


def _share(gateway: str, key: str) -> float:
    digest = blake2b(f"{gateway}\0{key}".encode(), digest_size=4).digest()
    return int.from_bytes(digest, "big") / 2**32
