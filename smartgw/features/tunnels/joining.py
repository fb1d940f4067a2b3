"""Stores the enrollments of hosts that join with a token, and registers their apps (13.5).

All hosts of a token are in one record. Hosts that arrive during a write are therefore stored
together by the next write, and a write that loses against another gateway is repeated.
"""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from smartgw.base.reserved_names import Reserved, default_label
from smartgw.base.settings.core import Settings
from smartgw.base.settings.values import split_host_port
from smartgw.features.apps.queries import app_names, get_app, is_internal_app, name_holder
from smartgw.features.apps.records import app_key, register
from smartgw.features.hosts.records import token_key
from smartgw.features.hosts.tokens import EnrolmentToken
from smartgw.features.rollouts.settings import RolloutsConfig
from smartgw.features.tunnels.admission import not_enrolled, token_over
from smartgw.state.desired import Desired, Stored
from smartgw.state.interface import (
    ChangeRefused,
    Conflict,
    DurableState,
    NameTaken,
    StateUnavailable,
)
from smartgw_hosts.protocol.enrolment import Enrolment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tunnel.opening import OpeningFault, OpeningRefused

_MAX_ATTEMPTS: Final = 30
_MAX_BACKOFF_SECONDS: Final = 0.1
_MAX_REGISTERED: Final = 16
"""Apps that one joining host can register."""

_log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class JoinRequest:
    """A host that has proved its key and presented a valid token.

    Attributes:
        apps: the announced apps that the token allows.
    """

    token: EnrolmentToken
    host_id: str
    key: PublicKey
    apps: tuple[str, ...]
    decided: bool = False
    refusal: OpeningRefused | None = None


class JoinWriter:
    """Writes join requests to the shared state, one batch at a time.

    The number of waiting requests is bounded by the limit on unfinished tunnel handshakes.

    Args:
        settings: returns the current settings.
        enrolments: returns the current enrollments by host id.
    """

    def __init__(
        self, settings: Callable[[], Settings], enrolments: Callable[[], Mapping[str, Enrolment]]
    ) -> None:
        self._settings = settings
        self._enrolments = enrolments
        self._waiting: list[JoinRequest] = []
        self._writing = asyncio.Lock()

    async def join(self, durable: DurableState, request: JoinRequest) -> None:
        """Enroll a host and register its apps.

        Raises:
            OpeningRefused: the token or the host id is no longer available, or the write failed.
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

    async def _write_batch(self, durable: DurableState, token: EnrolmentToken) -> None:
        batch = [
            request
            for request in self._waiting
            if not request.decided and request.token.token_id == token.token_id
        ]
        try:
            await self._enrol(durable, token_key(token.cluster, token.token_id), batch)
        except (ChangeRefused, StateUnavailable) as error:
            detail = f"{error}; try again"
            for request in batch:
                request.refusal = OpeningRefused(OpeningFault.STATE_UNAVAILABLE, detail)
        apps: set[str] = set()
        for request in batch:
            request.decided = True
            if request.refusal is None:
                apps.update(apps_to_register(request, self._settings()))
        for app_id in sorted(apps):
            if app_key(app_id) in durable.desired.records:
                continue
            try:
                # Revision 0 only creates, so an existing app keeps its tenant and its settings.
                await durable.write(register(app_id=app_id), 0)
            except Conflict:
                pass  # another gateway has registered the app
            except (ChangeRefused, NameTaken) as error:
                _log.info("app %a was not registered for its host: %s", app_id, error)
            except StateUnavailable as error:
                _log.warning("app %a was not registered for its host: %s", app_id, error)
                return
            else:
                _log.info("app %a was registered by token %s", app_id, token.token_id)

    async def _enrol(self, durable: DurableState, key: str, batch: Sequence[JoinRequest]) -> None:
        """Store a batch and set its refusals. Raises ChangeRefused, StateUnavailable."""
        for _ in range(_MAX_ATTEMPTS):
            stored = durable.desired.stored(key)
            if not isinstance(stored, Stored) or not isinstance(stored.record, EnrolmentToken):
                for request in batch:
                    request.refusal = not_enrolled()
                return
            token = stored.record
            for request in batch:
                try:
                    token = _with_host(token, request, self._enrolments(), now=time.time())
                    request.refusal = None
                except OpeningRefused as refusal:
                    request.refusal = refusal
            if token == stored.record:
                return
            try:
                await durable.write(token, stored.revision)
                return
            except Conflict:
                await asyncio.sleep(random.uniform(0, _MAX_BACKOFF_SECONDS))
                await durable.look()
        raise StateUnavailable("other gateways keep changing the token's record")


def _with_host(
    token: EnrolmentToken, request: JoinRequest, enrolments: Mapping[str, Enrolment], *, now: float
) -> EnrolmentToken:
    """Return the token with the host enrolled. `now` is in Unix seconds. Raises OpeningRefused."""
    if token.digest != request.token.digest:
        raise not_enrolled()  # the token was replaced after the request was checked
    key = dict(token.hosts).get(request.host_id)
    if key is None and (enrolment := enrolments.get(request.host_id)) is not None:
        key = enrolment.key if enrolment.cluster == token.cluster else None
    if key is not None:
        if key != request.key:
            raise not_enrolled()
        return token  # another tunnel of the same host came first
    if token.is_over(now):
        raise token_over()
    return token.enrol(request.host_id, request.key)


def apps_to_register(request: JoinRequest, settings: Settings) -> list[str]:
    """Return the apps that a joining host may register if they do not exist yet."""
    if settings.apps == "registered" or settings.section(RolloutsConfig).require_rollout:
        return []  # the operator has reserved that decision
    token = request.token
    # An ephemeral token has unlimited joins, so its patterns could create unlimited records.
    apps = [app for app in request.apps if not token.ephemeral or app in token.apps]
    return [app for app in apps if "*" not in app][:_MAX_REGISTERED]


def app_url(app_id: str, desired: Desired | None, settings: Settings) -> str:
    """Return the URL of an app at this gateway's listeners, or "" if it has no public URL."""
    if desired is not None and is_internal_app(desired, app_id):
        return ""
    app = None if desired is None else get_app(desired, app_id)
    hostnames: Sequence[str] = ()
    if desired is not None and app is not None:
        label, hostnames = app_names(desired, app)
    else:
        reserved = Reserved.of(settings.base_domains, settings.hostnames).labels
        taken = app_id in reserved or (
            desired is not None and name_holder(desired, app_id) is not None
        )
        label = None if taken or settings.apps == "registered" else default_label(app_id)
    if label is not None and settings.base_domains:
        hostnames = [f"{label}.{settings.base_domains[0]}"]
    hostname = next((name for name in hostnames if "*" not in name), None)
    listen = settings.listen
    if hostname is None or not (listen.https or listen.http):
        return ""
    # Browsers do not trust the certificate of a development gateway.
    if listen.https and not (listen.http and hostname.endswith(".localhost")):
        origin = f"https://{hostname}:{split_host_port(listen.https[0])[1]}".removesuffix(":443")
    else:
        origin = f"http://{hostname}:{split_host_port(listen.http[0])[1]}".removesuffix(":80")
    return f"{origin}/"
