"""Tracks challenge propagation across gateways, and cross-cluster checks.

Each gateway reports in the bucket which revision all of its processes serve. The gateway that runs
an order waits for these reports before it asks the CA to validate.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from smartgw.base import rendezvous
from smartgw.features.certificates.bucket import RecordBucket
from smartgw.features.certificates.data.records import decode, encode
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_hosts.tasks import Tasks, wait_at_most

GATEWAYS: Final = "gateways"
REPORT_TIMEOUT: Final = 10.0
"""Seconds to wait for a gateway. Later orders skip a gateway that did not respond."""
HEARTBEAT_SECONDS: Final = 6 * 3_600.0
"""Seconds between an idle gateway's reports. After two missed reports it is considered gone."""
MAX_REMOTE_CHECKS: Final = 100
"""The maximum number of concurrent checks, and of stored check results."""
_REPORT_RETENTION_SECONDS: Final = 7 * 86_400.0
"""Seconds after its last write until a gateway's report is deleted."""
_POLL_SECONDS: Final = 0.02

_log = logging.getLogger(__name__)

type ChallengeCheck = Callable[[str, str, str], Awaitable[str]]
"""Fetches a challenge, given a hostname, token and expected body. Returns an error or ""."""


@dataclass(frozen=True, slots=True)
class GatewayReport:
    """The status that one gateway publishes in the bucket.

    Attributes:
        shows: The bucket revision that all of the gateway's processes serve.
        seen: The results of checks run for other clusters, by token. Empty means success.
    """

    cluster: str
    gateway: str
    shows: int = 0
    seen: dict[str, str] = field(default_factory=dict)


class PropagationTracker:
    """Publishes this gateway's report and tracks the reports of the other gateways.

    `sync_barrier` returns a function that says whether all processes of this gateway have applied
    the changes made before the barrier was created. `is_member` is `Context.is_member`.
    """

    def __init__(
        self,
        bucket: RecordBucket,
        report: GatewayReport,
        sync_barrier: Callable[[], Callable[[], bool]],
        check: ChallengeCheck,
        is_member: Callable[[str, str], bool],
    ) -> None:
        self._bucket = bucket
        self._sync_barrier = sync_barrier
        self._check = check
        self._is_member = is_member
        self._report = report
        self._key = _key(report.gateway)
        self._others: dict[str, tuple[float, GatewayReport]] = {}
        self._unresponsive: set[str] = set()
        self.tasks = Tasks()
        self._wake = asyncio.Event()
        self._report_received = asyncio.Event()

    def start(self) -> None:
        """Start publishing this gateway's report."""
        self.tasks.supervise(self._run, name="certificate reports")

    def changed(self, key: str) -> None:
        """Process a changed gateway report."""
        entry = self._bucket.records.get(key)
        self._others.pop(key, None)
        self._unresponsive.discard(key)
        if key == self._key and entry is None:
            # The bucket was restored without this gateway's report. Rewrite it, or other gateways
            # would not wait for this gateway.
            self.confirm(self._bucket.position[1])
        if key != self._key and entry is not None and entry.value is not None:
            try:
                self._others[key] = entry.time, GatewayReport(**decode(entry.value))
            except (ValueError, TypeError) as error:
                _log.error("certificates: ignoring an invalid gateway report: %s", error)
        self._report_received.set()

    def confirm(self, revision: int) -> None:
        """Schedule a report confirming that this gateway serves the given revision."""
        # Revisions restart at 1 in a recreated bucket.
        served_revision = min(self._report.shows, self._bucket.position[1])
        self._report = replace(self._report, shows=max(served_revision, revision))
        self._wake.set()

    def check_for_peer(self, holder: str, name: str, token: str, answer: str) -> None:
        """Run an HTTP preflight check on behalf of a gateway in another cluster."""
        requester = self._others.get(_key(holder))
        if requester is None or requester[1].cluster == self._report.cluster:
            return

        async def run_check() -> None:
            result = await self._check(name, token, answer)
            results = {**self._report.seen, token: result}
            self._report = replace(self._report, seen=dict([*results.items()][-MAX_REMOTE_CHECKS:]))
            self._wake.set()

        has_room = self.tasks.running("certificate preflight") < MAX_REMOTE_CHECKS
        if has_room and token not in self._report.seen:
            self.tasks.once(run_check(), name="certificate preflight")

    def hash_fraction(self, key: str) -> float:
        """Return a stable hash of the key and this gateway's name, in the range [0, 1)."""
        return rendezvous.rank(key, self._report.gateway)

    def is_assigned(self, key: str) -> bool:
        """Return whether rendezvous hashing assigns the task with this key to this gateway."""
        peer_hashes = [rendezvous.rank(key, peer.gateway) for _, peer in self._live_reports()]
        return self.hash_fraction(key) >= max(peer_hashes, default=0.0)

    async def wait_for_revision(self, revision: int) -> None:
        """Wait until all gateways serve this revision of the bucket."""
        while self._bucket.position[1] < revision:  # noqa: ASYNC110 - updated by another task
            await asyncio.sleep(_POLL_SECONDS)
        await self._wait_for_workers()

        def lagging() -> list[str]:
            return [key for key, peer in self._live_reports() if peer.shows < revision]

        await self._wait_until(lambda: not lagging(), REPORT_TIMEOUT)
        self._unresponsive.update(lagging())

    async def remote_error(self, token: str, clusters: int) -> str:
        """Return an error from the other clusters' preflight checks, or "" if they passed.

        The checks pass when `clusters` other clusters succeed, or all of them if there are fewer.
        A cluster that does not report in time cannot tell, so it causes no error.
        """
        other_clusters = {peer.cluster for _, peer in self._live_reports()} - {self._report.cluster}
        required = min(clusters, len(other_clusters))

        def results_by_cluster() -> dict[str, str]:
            results = dict[str, str]()
            for _, peer in self._live_reports():
                # A cluster passes if any one of its gateways succeeds.
                is_undecided = peer.cluster in other_clusters and results.get(peer.cluster) != ""
                if token in peer.seen and is_undecided:
                    results[peer.cluster] = peer.seen[token]
            return results

        def decided() -> bool:
            return [*results_by_cluster().values()].count("") >= required or all(
                token in peer.seen
                for _, peer in self._live_reports()
                if peer.cluster in other_clusters
            )

        await self._wait_until(decided, REPORT_TIMEOUT)
        if [*results_by_cluster().values()].count("") >= required:
            return ""
        errors = results_by_cluster().items()
        return next((f"{error} (from {cluster})" for cluster, error in errors if error), "")

    def _live_reports(self) -> Iterator[tuple[str, GatewayReport]]:
        since = time.time() - 2 * HEARTBEAT_SECONDS
        for key, (at, peer) in self._others.items():
            is_responsive = at > since and key not in self._unresponsive
            if is_responsive and self._is_member(peer.cluster, peer.gateway):
                yield key, peer

    async def _wait_for_workers(self) -> None:
        """Wait until all processes of this gateway have applied the known bucket changes."""
        is_synced = self._sync_barrier()
        while not is_synced():  # noqa: ASYNC110 - no cross-process event to wait on
            await asyncio.sleep(_POLL_SECONDS)

    async def _wait_until(self, done: Callable[[], bool], seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not done():
                    self._report_received.clear()
                    await self._report_received.wait()

    async def _run(self) -> None:
        while True:
            await wait_at_most(self._wake, HEARTBEAT_SECONDS)
            self._wake.clear()
            report = self._report
            await self._wait_for_workers()
            entry = self._bucket.records.get(self._key)
            try:
                revision = 0 if entry is None else entry.revision
                await self._bucket.write(self._key, encode(asdict(report)), revision)
                cutoff = time.time() - _REPORT_RETENTION_SECONDS
                for key in [key for key, (at, _) in self._others.items() if at < cutoff]:
                    await self._bucket.write(key, None, self._bucket.revision(key))
            except Conflict, StateUnavailable:
                # Our last write has not been delivered back to us yet, or NATS is unavailable.
                await asyncio.sleep(10 * _POLL_SECONDS)
                self._wake.set()


def _key(gateway: str) -> str:
    return f"{GATEWAYS}.{gateway.encode().hex()}"
