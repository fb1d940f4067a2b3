"""Passes the enrollments in the shared state to host discovery."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from smartgw.features.hosts.records import (
    ENROLLMENTS,
    TOKENS,
    binding_enrollment,
    token_key,
    tokens_naming,
)
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.lookups import BY_APP
from smartgw_hosts.protocol.enrollment import Enrollment

_log = logging.getLogger(__name__)

RETRY_SECONDS = 0.5

type EnrollmentsCallback = Callable[[Sequence[Enrollment], Sequence[str]], None]


class EnrollmentRegistry:
    """An `EnrollmentSource` for discovery. A change touches only the hosts of its records.

    Attributes:
        tokens: the join tokens for hosts of `cluster`, by ID.
        ephemeral: the ephemeral ones among them.
    """

    def __init__(self, cluster: str) -> None:
        self.tokens: dict[str, EnrollmentToken] = {}
        self.ephemeral: dict[str, EnrollmentToken] = {}
        self._cluster = cluster
        self._stored: dict[str, Enrollment] = {}
        self._by_record: dict[str, dict[str, Enrollment]] = {}
        self._by_host: dict[str, dict[str, Enrollment]] = {}
        """Every enrollment of each host, by the key of its record."""
        self._apps = Counter[str]()
        self._with_wildcards: set[str] = set()
        """The hosts whose active enrollment has a pattern among its apps."""
        self._unpublished: set[str] = set()
        self._changed: EnrollmentsCallback | None = None
        self._publish_pending = asyncio.Event()

    @property
    def current(self) -> tuple[Enrollment, ...]:
        """The active enrollments."""
        return tuple(self._stored.values())

    def enrolled_apps(self) -> Collection[str]:
        """Return the apps of all enrollments, even those overridden by another for their host."""
        return self._apps.keys()

    def allowing(self, state: ConfigState, app_id: str) -> Iterator[Enrollment]:
        """Yield the active enrollments that name an app, or match it with a wildcard."""
        host_ids = {
            *self._with_wildcards,
            *(enrollment.host_id for enrollment in state.find(Enrollment, BY_APP, app_id)),
            *(host_id for token in tokens_naming(state, app_id) for host_id, _ in token.hosts),
        }
        active = filter(None, map(self._stored.get, host_ids))
        return (enrollment for enrollment in active if enrollment.allows(app_id))

    def tokens_of(self, host_id: str) -> Iterator[EnrollmentToken]:
        """Yield every token that has enrolled a host with this ID."""
        keys = self._by_host.get(host_id, ())
        return filter(None, (self.tokens.get(_token_id(key)) for key in keys))

    def token_of(self, host_id: str) -> EnrollmentToken | None:
        """Return the token that enrolled a host, unless another enrollment has replaced its key."""
        sources = self._by_host.get(host_id, {})
        # Among several tokens, prefer the highest record key, as `_precedence` does.
        for key, enrollment in sorted(sources.items(), reverse=True):
            token = self.tokens.get(_token_id(key))
            if token is not None and enrollment.key == self._stored[host_id].key:
                return token
        return None

    async def watch(self, changed: EnrollmentsCallback) -> None:
        """Pass changed enrollments and the IDs of removed hosts to `changed`, until canceled."""
        self._changed = changed
        while True:
            self._publish()
            # `apply` publishes changes itself, so this loop only retries after a failure.
            await self._publish_pending.wait()
            await asyncio.sleep(RETRY_SECONDS)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        """Apply the changed enrollments of all clusters, and the changed tokens of this cluster."""
        for key in changed.of(ENROLLMENTS):
            enrollment = binding_enrollment(state, key)
            self._replace(key, () if enrollment is None else (enrollment,))
        for key in changed.of(TOKENS):
            token = state.get(key, EnrollmentToken)
            self.tokens.pop(_token_id(key), None)
            self.ephemeral.pop(_token_id(key), None)
            if token is None or token.suspended_for or not self._enrolls_local_hosts(token):
                self._replace(key, ())
                continue
            self.tokens[token.token_id] = token
            if token.ephemeral:
                self.ephemeral[token.token_id] = token
            self._replace(key, token.enrollments)
        self._publish()

    def _replace(self, key: str, enrollments: Iterable[Enrollment]) -> None:
        """Replace the enrollments that one record provides."""
        before = self._by_record.pop(key, {})
        after = {enrollment.host_id: enrollment for enrollment in enrollments}
        for host_id in before.keys() | after.keys():
            old, new = before.get(host_id), after.get(host_id)
            if old is not None and old == new:
                after[host_id] = old  # share the object with the other tables
                continue
            self._replace_for_host(host_id, key, old, new)
        if after:
            self._by_record[key] = after

    def _replace_for_host(
        self, host_id: str, key: str, old: Enrollment | None, new: Enrollment | None
    ) -> None:
        """Replace what the record `key` provides for a host, and choose its active enrollment."""
        sources = self._by_host.setdefault(host_id, {})
        if old is not None:
            del sources[key]
            for app_id in old.exact_apps:
                self._apps[app_id] -= 1
                if not self._apps[app_id]:
                    del self._apps[app_id]  # `enrolled_apps` returns the keys
        if new is not None:
            sources[key] = new
            self._apps.update(new.exact_apps)
        self._with_wildcards.discard(host_id)
        if sources:
            _, active = max(sources.items(), key=self._precedence)
            self._stored[host_id] = active
            if active.exact_apps != active.apps:
                self._with_wildcards.add(host_id)
        else:
            del self._by_host[host_id]
            del self._stored[host_id]
        self._unpublished.add(host_id)

    def _enrolls_local_hosts(self, token: EnrollmentToken) -> bool:
        return token.cluster == self._cluster and token.role != "gateway"

    def _precedence(self, source: tuple[str, Enrollment]) -> tuple[bool, bool, str]:
        """Prefer the local cluster, and within it a manual enrollment to a token's.

        Another cluster's enrollment is kept only to explain why a host with that ID is not trusted.
        """
        key, enrollment = source
        return enrollment.cluster == self._cluster, key.startswith(ENROLLMENTS), key

    def _publish(self) -> None:
        """Publish the changes, and retry shortly if the subscriber fails.

        Without the retry, a removed host could stay trusted until the next change.
        """
        if self._changed is None or not self._unpublished:
            return
        stored = self._stored
        enrollments = [stored[host_id] for host_id in self._unpublished if host_id in stored]
        removed = [host_id for host_id in self._unpublished if host_id not in stored]
        try:
            self._changed(enrollments, removed)
        except Exception:
            _log.exception("failed to apply the enrollments; retrying shortly")
            self._publish_pending.set()
        else:
            self._unpublished = set()
            self._publish_pending.clear()


def _token_id(key: str) -> str:
    return key.removeprefix(token_key(""))
