"""Moves a running host from one version of its app to another, without losing a request.

The new version must first pass its health check. It then gets a few real requests, while the old
version still serves all others, so a broken version can fail only those few.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import RECENT_RESULTS, AppPool
from smartgw_hosts.tasks import cancel_and_wait

TRIAL_REQUESTS: Final = RECENT_RESULTS
QUIET_SECONDS: Final = 3.0
"""How long a trial waits for more requests."""
_POLL_SECONDS: Final = 0.05


class BrokenVersion(Exception):
    """The new version does not work. The message continues a sentence about its address."""


def mostly_failed(results: Sequence[bool]) -> bool:
    """Return whether more than half of `AppPool.results` are failures."""
    return 2 * sum(results) < len(results)


def is_trial_over(results: Sequence[bool], seconds: float, *, is_answering: bool) -> bool:
    """Return whether the new version's `results` so far are enough for a decision.

    Args:
        seconds: how long the trial has lasted.
        is_answering: whether the new version is working on a request.
    """
    succeeded = sum(results)
    has_majority = 2 * max(succeeded, len(results) - succeeded) > TRIAL_REQUESTS
    is_awaiting_first_success = is_answering and not succeeded
    return has_majority or (seconds >= QUIET_SECONDS and not is_awaiting_first_success)


def trial_failure(results: Sequence[bool], sent: int) -> str | None:
    """Return how the new version has failed a trial of `sent` requests, or None if it passed."""
    requests = "request" if sent == 1 else f"{sent} requests"
    if mostly_failed(results):
        failed = len(results) - sum(results)
        return f"answered {failed} of its first {requests} with 5xx or a closed connection"
    if sent and not results:
        return f"did not answer its first {requests}"
    return None


class SwitchablePool(AppPool):
    """Stands for the pool of the app's current version, and has no connections of its own.

    Attributes:
        current: the version that gets the requests.
    """

    def __init__(self, provider: Provider) -> None:
        super().__init__(provider.address.host, provider.address.port, provider=provider)
        self.current = self.new_version(provider)
        self.first_result = self.current.first_result
        self._on_trial: AppPool | None = None
        self._trial_requests = 0
        self._watches: dict[AppPool, asyncio.Task[None]] = {}

    @property
    def ready(self) -> bool:
        return self.current.ready

    def for_request(self, request: RequestHead) -> AppPool:
        new = self._on_trial
        if new is not None and new.ready and self._trial_requests < TRIAL_REQUESTS:
            self._trial_requests += 1
            return new
        return self.current

    async def watch(self) -> None:
        self.start_checks(self.current)
        try:
            await asyncio.Event().wait()
        finally:
            await cancel_and_wait(*self._watches.values())

    def close(self) -> None:
        for version in {self.current, *self._watches}:
            version.close()

    def new_version(self, provider: Provider) -> AppPool:
        """Create the pool of a version, which gets no requests yet."""
        version = AppPool(provider.address.host, provider.address.port, provider=provider)
        version.on_change = lambda _: self._report_state()
        return version

    def start_checks(self, version: AppPool) -> None:
        """Check a version's health until `stop_checks`."""
        self._watches[version] = asyncio.create_task(version.watch(), name="sidecar-version")

    def stop_checks(self, version: AppPool) -> None:
        """Forget a version. The requests that it still has are left to finish."""
        if watch := self._watches.pop(version, None):
            watch.cancel()

    def switch_to(self, version: AppPool) -> None:
        """Send all new requests to a version."""
        self.current = version
        self._report_state()

    def _report_state(self) -> None:
        self.reason = self.current.reason
        self.on_change(self.ready)

    async def try_out(self, version: AppPool, timeout: float, on_start: Callable[[], None]) -> int:
        """Send a few real requests to a version, unless the current one is failing too.

        Args:
            timeout: how many seconds to wait for a first answer.

        Returns:
            The number of requests that the version was tried with.

        Raises:
            BrokenVersion: It has failed them.
        """
        if not self.ready or mostly_failed(self.current.results):
            return 0
        on_start()
        self._on_trial = version
        self._trial_requests = 0
        started_at = time.monotonic()
        try:
            while version.ready and self.ready:
                await asyncio.sleep(_POLL_SECONDS)
                seconds = time.monotonic() - started_at
                is_answering = version.active_requests > 0 and seconds < timeout
                if is_trial_over(version.results, seconds, is_answering=is_answering):
                    break
        finally:
            self._on_trial = None
        if not version.ready:
            raise BrokenVersion("went down during its first requests")
        failure = trial_failure(version.results, self._trial_requests)
        # Something that both versions depend on may have failed meanwhile.
        if failure is not None and self.ready and not mostly_failed(self.current.results):
            raise BrokenVersion(failure)
        return self._trial_requests
