"""Admits new hosts with an enrollment token or the platform's verifier.

Times are monotonic seconds.

All hosts enrolled with the same token are stored in one record. Hosts that arrive during a write
are therefore batched into the next write, and a write that conflicts with another gateway's write
is retried.
"""

import asyncio
import contextlib
import logging
import random
import time
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Final

import aiohttp

from smartgw.base.http_client import fetch
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.reserved_names import default_label
from smartgw.features.apps.queries import app_names, app_tenant, get_app, is_internal_app
from smartgw.features.hosts.records import DRAINS, HostDrain, token_key
from smartgw.features.hosts.registry.timers import Timers
from smartgw.features.hosts.settings import TunnelsConfig
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.tunnels.admission import (
    host_revoked,
    not_enrolled,
    predecessor_connected,
    token_exhausted,
)
from smartgw.settings.gateway import Settings
from smartgw.settings.values import split_host_port
from smartgw.state.config_state import ConfigState, Stored
from smartgw.state.interface import (
    BY_GATEWAY,
    ChangeRefused,
    Conflict,
    StateStore,
    StateUnavailable,
)
from smartgw_hosts.protocol.enrollment import Enrollment, check_patterns
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id, check_id
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import Tasks
from smartgw_hosts.tunnel.handshake import HandshakeReason, HandshakeRefused
from smartgw_hosts.tunnel.inventory import split_host_id

FRESH_APPROVAL_SECONDS: Final = 300.0
"""How long an approval is cached before the verifier is queried again."""
STALE_APPROVAL_SECONDS: Final = 3_600.0
"""How long the last approval remains valid while the verifier is unavailable."""
_RETRY_SECONDS: Final = 15.0
"""Interval between retries for a host while the verifier is unavailable."""
_RENEWAL_BATCH_SIZE: Final = 32
"""Verifier requests per batch. Two batches per second are enough to renew 19,000 hosts."""


@dataclass(frozen=True, slots=True)
class HostClaim:
    """The host identity that is sent to the verifier.

    The host has already proved that it holds `key`. `token` is issued by the platform.
    """

    host_id: str
    key: PublicKey
    token: str | None


class _Verified:
    __slots__ = ("approved", "claim", "confirmed", "enrollment", "generation", "tenant")

    def __init__(self, claim: HostClaim, enrollment: Enrollment, tenant: str, now: float) -> None:
        self.claim = claim
        self.tenant = tenant
        self.approved = enrollment.apps
        self.generation: int | None = None
        self.enrollment = enrollment
        self.confirmed = now

    def enrollment_in(self, state: ConfigState) -> Enrollment:
        """Return the approval without other tenants' apps, as the same object until it changes."""
        if state.generation != self.generation:
            self.generation = state.generation
            apps = tuple(
                app
                for app in self.approved
                if "*" in app or (app_tenant(state, app) or DEFAULT_TENANT) == self.tenant
            )
            if apps != self.enrollment.apps:
                self.enrollment = replace(self.enrollment, apps=apps)
        return self.enrollment


class VerifiedHosts:
    """Approved hosts by ID. A host without tunnels is evicted after an hour.

    `on_change` gets the ID of each host whose enrollment may have changed.
    """

    def __init__(self, on_change: Callable[[str], None]) -> None:
        self._on_change = on_change
        self._hosts: dict[str, _Verified] = {}
        self._by_app: dict[str, set[str]] = {}
        self._due = Timers()

    def __len__(self) -> int:
        return len(self._hosts)

    def enrollment(self, host_id: str, state: ConfigState) -> Enrollment | None:
        """Return the enrollment from a host's last approval, or None."""
        found = self._hosts.get(host_id)
        return None if found is None else found.enrollment_in(state)

    def confirm(self, claim: HostClaim, enrollment: Enrollment, tenant: str, now: float) -> None:
        """Record an approval, whose exact app IDs count only while `tenant` owns them."""
        self._remove(claim.host_id)
        self._hosts[claim.host_id] = _Verified(claim, enrollment, tenant, now)
        for app_id in enrollment.apps:
            self._by_app.setdefault(app_id, set()).add(claim.host_id)
        self._due.set(claim.host_id, now + FRESH_APPROVAL_SECONDS)

    def invalidate(self, app_ids: Iterable[str] | None = None) -> None:
        """Report the hosts of apps that may have another tenant, or by default all hosts."""
        groups = [self._hosts] if app_ids is None else map(self._by_app.get, app_ids)
        for host_ids in groups:
            for host_id in host_ids or ():
                self._on_change(host_id)

    def _remove(self, host_id: str) -> None:
        if (host := self._hosts.pop(host_id, None)) is not None:
            for app_id in set(host.approved):
                self._by_app[app_id].remove(host_id)
                if not self._by_app[app_id]:
                    del self._by_app[app_id]
        self._due.cancel(host_id)
        self._on_change(host_id)

    def deny(self, claim: HostClaim) -> None:
        """Record a denial. An approval for a different key or token is not affected."""
        found = self._hosts.get(claim.host_id)
        if found is not None and found.claim == claim:
            self._remove(claim.host_id)

    def is_approved(self, claim: HostClaim, now: float, *, unavailable: bool = False) -> bool:
        """Return whether a cached approval is enough to open a new tunnel.

        `unavailable` means that the verifier cannot be reached, which extends the approval.
        """
        found = self._hosts.get(claim.host_id)
        if found is None or found.claim.key != claim.key:
            return False
        if unavailable:
            return now < found.confirmed + STALE_APPROVAL_SECONDS
        return found.claim == claim and now < found.confirmed + FRESH_APPROVAL_SECONDS

    def due(self, connected: Container[str], now: float) -> list[HostClaim]:
        """Return the hosts that are due for reverification.

        `connected` contains the IDs of the hosts that have tunnels.
        """
        found: list[HostClaim] = []
        while len(found) < _RENEWAL_BATCH_SIZE and (host_id := self._due.pop(now)) is not None:
            host = self._hosts[host_id]
            stale_at = host.confirmed + STALE_APPROVAL_SECONDS
            if host_id in connected:
                self._due.set(host_id, now + _RETRY_SECONDS)
                found.append(host.claim)
            elif now < stale_at:
                self._due.set(host_id, min(stale_at, now + _RETRY_SECONDS))
            else:
                self._remove(host_id)
        return found


_MAX_ATTEMPTS: Final = 30
_MAX_BACKOFF_SECONDS: Final = 0.1


@dataclass(slots=True, eq=False)
class HostJoinRequest:
    """A host that has proved its key and presented a valid token.

    Attributes:
        departed: the entries of an ephemeral token's `hosts` that this host may replace.
    """

    token: EnrollmentToken
    host_id: str
    key: PublicKey
    departed: frozenset[tuple[str, PublicKey]] = frozenset()
    decided: bool = False
    refusal: HandshakeRefused | None = None


class JoinWriter:
    """Writes join requests to the shared state, one batch at a time.

    The number of waiting requests is bounded by the limit on unfinished tunnel handshakes.

    Args:
        enrollments: returns the current enrollments by host id.
    """

    def __init__(
        self,
        enrollments: Callable[[], Mapping[str, Enrollment]],
    ) -> None:
        self._enrollments = enrollments
        self._waiting: list[HostJoinRequest] = []
        self._writing = asyncio.Lock()

    async def join(self, durable: StateStore, request: HostJoinRequest) -> None:
        """Enroll a host.

        Raises:
            HandshakeRefused: the token or the host id is no longer available, or the write failed.
        """
        self._waiting.append(request)
        try:
            async with self._writing:
                if not request.decided:
                    await self._write_batch(durable, request.token)
        finally:
            self._waiting.remove(request)
        if request.refusal is not None:
            raise request.refusal

    async def _write_batch(self, durable: StateStore, token: EnrollmentToken) -> None:
        batch = [
            request
            for request in self._waiting
            if not request.decided and request.token.token_id == token.token_id
        ]
        try:
            await self._enroll(durable, token_key(token.token_id), batch)
        except (ChangeRefused, StateUnavailable) as error:
            detail = f"{error}; try again"
            for request in batch:
                request.refusal = HandshakeRefused(HandshakeReason.STATE_UNAVAILABLE, detail)
        for request in batch:
            request.decided = True

    async def _enroll(
        self, durable: StateStore, key: str, batch: Sequence[HostJoinRequest]
    ) -> None:
        """Store a batch of enrollments, and set `refusal` on each rejected request.

        Raises ChangeRefused or StateUnavailable.
        """
        for _ in range(_MAX_ATTEMPTS):
            stored = durable.state.stored(key)
            if not isinstance(stored, Stored) or not isinstance(stored.record, EnrollmentToken):
                for request in batch:
                    request.refusal = not_enrolled()
                return
            token = stored.record
            for request in batch:
                try:
                    token = _with_host(token, request, self._enrollments(), now=time.time())
                    request.refusal = None
                except HandshakeRefused as refusal:
                    request.refusal = refusal
            if token == stored.record:
                return
            try:
                await update_token(durable, stored.record, token)
                return
            except Conflict:
                await asyncio.sleep(random.uniform(0, _MAX_BACKOFF_SECONDS))
                await durable.sync()
        raise StateUnavailable("other gateways keep changing the token's record")


async def update_token(
    durable: StateStore, token: EnrollmentToken, changed: EnrollmentToken
) -> None:
    """Store a changed token, and delete the drains of the hosts whose enrollments it ends.

    Raises:
        Conflict: the stored token is no longer `token`.
        ChangeRefused, StateUnavailable: the write failed.
    """
    stored = durable.state.stored(token_key(token.token_id))
    if not isinstance(stored, Stored) or stored.record != token:
        raise Conflict(0)
    # The drains go first, so that a failure leaves none behind. Their hosts are already gone.
    if ended := {host_id for host_id, _ in set(token.hosts) - set(changed.hosts)}:
        for drain in list(durable.state.listed_records(DRAINS, HostDrain)):
            if drain.cluster == token.cluster and split_host_id(drain.host_id)[0] in ended:
                await durable.delete(drain.key, intent=BY_GATEWAY)
    await durable.write(changed, stored.revision, intent=BY_GATEWAY)


def _with_host(
    token: EnrollmentToken,
    request: HostJoinRequest,
    enrollments: Mapping[str, Enrollment],
    *,
    now: float,
) -> EnrollmentToken:
    """Return the token with the host enrolled. `now` is in Unix seconds.
    Raises HandshakeRefused.
    """
    if token.digest != request.token.digest or token.suspended_for:
        raise not_enrolled()  # the token has changed since the request was checked
    key = dict(token.hosts).get(request.host_id)
    if key is None and (enrollment := enrollments.get(request.host_id)) is not None:
        key = enrollment.key if enrollment.cluster == token.cluster else None
    if key == request.key:
        return token  # another tunnel of the same host came first
    is_restart = token.ephemeral and (request.host_id, key) in token.hosts
    if key is not None and not is_restart:
        raise not_enrolled()
    if request.key.key_id in token.revoked:
        raise host_revoked()
    if token.must_replace(request.host_id, now):
        departed = [entry[0] for entry in token.hosts if entry in request.departed]
        # One use is enough, and the other hosts may be about to reconnect.
        replaced = {request.host_id}.intersection(departed) if is_restart else set(departed[:1])
        if not replaced:
            raise predecessor_connected()
        token = token.without_hosts(replaced)
    if token.is_exhausted(now):
        raise token_exhausted()
    return replace(token.enroll(request.host_id, request.key), last_used=now)


def app_url(app_id: str, desired: ConfigState, settings: Settings) -> str:
    """Return the URL of an app at this gateway's listeners, or "" if it has no public URL."""
    if is_internal_app(desired, app_id):
        return ""
    app = get_app(desired, app_id)
    if app is not None and app.listener is not None:
        return ""
    hostnames: Sequence[str]
    # An app without a record is about to be registered.
    label, hostnames = (default_label(app_id), ()) if app is None else app_names(desired, app)
    if label is not None and settings.base_domains:
        hostnames = [f"{label}.{settings.base_domains[0]}"]
    hostname = next((name for name in hostnames if "*" not in name), None)
    listen = settings.listen
    if hostname is None or not (listen.https or listen.http):
        return ""
    # Browsers do not trust the certificate of a development gateway, so prefer HTTP if it works.
    # The setting is read by name, because the certificates feature imports this one.
    prefers_http = listen.http and hostname.endswith(".localhost")
    if listen.https and (not prefers_http or attrgetter("certs.redirect")(settings)):
        origin = f"https://{hostname}:{split_host_port(listen.https[0])[1]}".removesuffix(":443")
    else:
        origin = f"http://{hostname}:{split_host_port(listen.http[0])[1]}".removesuffix(":80")
    return f"{origin}/"


_VERIFIER_TIMEOUT: Final = 5.0
"""Timeout for a verifier response. The host itself waits ten seconds."""
_MAX_RESPONSE_BYTES: Final = 65_536
_DENIALS: Final = frozenset((403, 404))


class _VerifierUnavailable(Exception):
    """The verifier returned neither an approval nor a denial."""


class HostVerifier:
    """Client for the platform's host verifier. See `VerifiedHosts` for `on_change`."""

    def __init__(
        self,
        settings: Callable[[], Settings],
        state: Callable[[], ConfigState],
        on_change: Callable[[str], None],
    ) -> None:
        self._state = state
        self._settings = settings
        self._hosts = VerifiedHosts(on_change)
        self.invalidate = self._hosts.invalidate
        self._resolver = CachingResolver()
        self.tasks = Tasks()
        self._warn = RateLimitedLogger(60.0, logging.getLogger(__name__))

    @property
    def is_configured(self) -> bool:
        """Whether a verifier is configured."""
        return self._settings().section(TunnelsConfig).verifier_url is not None

    def enrollment(self, host_id: str) -> Enrollment | None:
        """Return the enrollment of a host that the verifier has confirmed, or None."""
        return self._hosts.enrollment(host_id, self._state()) if self.is_configured else None

    async def verify(self, claim: HostClaim) -> Enrollment:
        """Return the enrollment of a host that wants to open a tunnel. Raises HandshakeRefused."""
        hosts, found = self._hosts, None
        if hosts.is_approved(claim, time.monotonic()):
            found = self.enrollment(claim.host_id)
        else:
            try:
                found = await self._query(claim)
            except _VerifierUnavailable:
                if not hosts.is_approved(claim, time.monotonic(), unavailable=True):
                    raise HandshakeRefused(
                        HandshakeReason.STATE_UNAVAILABLE, "the host verifier is unavailable"
                    ) from None
                found = self.enrollment(claim.host_id)
        if found is None:
            raise not_enrolled()
        return found

    def renew(self, connected: Container[str]) -> None:
        """Reverify connected hosts whose approval is about to go stale."""
        if len(self._hosts) and self.is_configured:
            for claim in self._hosts.due(connected, time.monotonic()):
                self.tasks.once(self._reverify(claim), name="host verifier")

    async def _reverify(self, claim: HostClaim) -> None:
        with contextlib.suppress(
            _VerifierUnavailable
        ):  # an unavailable verifier never closes tunnels
            await self._query(claim)

    async def _query(self, claim: HostClaim) -> Enrollment | None:
        """Query the verifier and cache the result. Raises _VerifierUnavailable."""
        try:
            approval = await self._fetch_approval(claim)
        except _VerifierUnavailable as error:
            self._warn(
                logging.WARNING, "away", f"tunnels.verifier_url {error}; using its cached responses"
            )
            raise
        if approval is None:
            self._hosts.deny(claim)
            return None
        tenant, apps = approval
        enrollment = Enrollment(claim.host_id, claim.key, self._settings().cluster, apps)
        self._hosts.confirm(claim, enrollment, tenant, time.monotonic())
        return self.enrollment(claim.host_id)

    async def _fetch_approval(self, claim: HostClaim) -> tuple[str, tuple[str, ...]] | None:
        """Return a host's tenant and apps, or None if denied. Raises _VerifierUnavailable."""
        config = self._settings().section(TunnelsConfig)
        payload = {
            "cluster": self._settings().cluster,
            "host": claim.host_id,
            "key": claim.key.text,
            "token": claim.token,
        }
        token = self._settings().secret(config.verifier_token) if config.verifier_token else ""
        try:
            status, body, _ = await fetch(
                config.verifier_url or "",
                self._resolver,
                _MAX_RESPONSE_BYTES,
                _VERIFIER_TIMEOUT,
                json_body=payload,
                token=token,
            )
        except TimeoutError:
            raise _VerifierUnavailable(f"did not respond within {_VERIFIER_TIMEOUT:g} s") from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise _VerifierUnavailable(f"is unreachable ({type(error).__name__})") from None
        if status in _DENIALS:
            return None
        if status != 200:
            raise _VerifierUnavailable(f"returned status {status}")
        try:
            fields = parse_object(body)
            tenant, apps = fields.get("tenant", DEFAULT_TENANT), fields["apps"]
            if not isinstance(tenant, str) or not isinstance(apps, list):
                raise ValueError
            return check_id("tenant", tenant), check_patterns(tuple(map(check_app_id, apps)))
        except LookupError, ValueError:
            raise _VerifierUnavailable('returned an invalid "apps" or "tenant"') from None
