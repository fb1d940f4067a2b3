"""Connects the sign-in feature to the gateway, and rejects changes that would break it."""

import asyncio
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import batched
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from smartgw.control.api.access import AccessGuard
from smartgw.control.api.authentication import TOKEN_SECONDS, LinkSession
from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.apps.records import Policy, RulesHead
from smartgw.features.credentials.feature import CredentialsFeature
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.sign_in.api import SignInPages, is_sign_in
from smartgw.features.sign_in.data.sign_outs import SIGN_OUTS, SignOut, keys_for, plan_sign_out
from smartgw.features.sign_in.data.tickets import Tickets
from smartgw.features.sign_in.data.topics import (
    CLAIM_CODE,
    DENIED,
    LINK_APPS,
    SIGN_OUT,
    SIGN_OUT_RECORDS,
)
from smartgw.features.sign_in.links.api import LinksApi
from smartgw.features.sign_in.links.records import ID_PATTERN, LINKS, Link, id_of_key
from smartgw.features.sign_in.revived import revived_sessions, sign_ins_at
from smartgw.proxy.plugins.sign_in import EMAIL
from smartgw.settings.keys import load_encryptor
from smartgw.state.config_state import ConfigState, StateChange, StateDiff
from smartgw.state.interface import BY_GATEWAY, ChangeRefused, Committed, Conflict, StateUnavailable
from smartgw.state.kinds import describe_key
from smartgw.state.settings import SETTINGS_KEY, SharedSettings, stored_settings
from smartgw.telemetry.problem import Finding, ProblemType, Severity, Subject

SIGN_IN_FAILING: Final = ProblemType(
    id="sign_in_failing",
    severity=Severity.WARNING,
    message="The last sign-in to an app failed: {error}.",
    effect="People cannot sign in. Existing sessions and API keys still work.",
    next="Check the provider and the oidc settings, and then sign in again.",
)
_LINK_REALM: Final = "dashboard"
"""The realm of the sessions from sign-in links. They have no tenant, and are their own user."""
_STORE_SECONDS: Final = 8.0
_REPLICATION_SECONDS: Final = 2.0
_SIGN_OUTS_PER_CHANGE: Final = 8
"""Each can also delete 100 expired records, and all of that must fit in one change."""


def check_provider(before: ConfigState, change: StateChange) -> None:
    """Raise ChangeRefused if a change needs a provider that is not set, or removes one in use."""
    has_plugins = any(isinstance(record, Policy | RulesHead) for record in change.values())
    if not has_plugins and SETTINGS_KEY not in change:
        return
    old = stored_settings(before)
    if _has_provider(change.get(SETTINGS_KEY, old)):
        return
    after, _ = before.with_change(change)
    for key in _using_provider(after, after.records if _has_provider(old) else change):
        raise ChangeRefused(
            "oidc_disabled",
            f"{describe_key(key)}: the sign_in plugin needs an identity provider, which the "
            "operator sets with: smartgw config set oidc.issuer=URL oidc.client_id=ID",
        )


def _has_provider(settings: object) -> bool:
    return isinstance(settings, SharedSettings) and "oidc.issuer" in settings.values


def _using_provider(state: ConfigState, keys: Iterable[str]) -> Iterator[str]:
    return (key for key in keys if any(each.needs_provider for each in sign_ins_at(state, key)))


class SignInFeature(Feature):
    """Signs the visitors of apps in, with a password, a link or the identity provider."""

    data = "smartgw.features.sign_in.data.extension"
    problems = (SIGN_IN_FAILING,)
    api_tags = (Tag("links", "Links that sign their holders in to one private app."),)
    path_parameters = (
        PathParameter("link_id", "The ID of a link.", example="4f1c9ab2d7e0", pattern=ID_PATTERN),
    )

    def __init__(self, context: Context, credentials: CredentialsFeature) -> None:
        super().__init__(context)
        self._credentials = credentials
        self._pages: SignInPages | None = None
        self._sign_out_lock = asyncio.Lock()

    def routes(self) -> Iterable[BoundOperation]:
        return LinksApi(self.context).routes()

    def mount(self, application: web.Application, guard: AccessGuard) -> None:
        # This cannot be a route, because the dashboard has the path of the redirect URI.
        @web.middleware
        async def sign_in(request: web.Request, handler: Handler) -> web.StreamResponse:
            if self._pages is not None and is_sign_in(request):
                return await self._pages.serve(request)
            return await handler(request)

        if not guard.internal:
            application.middlewares.append(sign_in)

    async def load(self) -> None:
        self.configure()
        self.context.data_plane.handlers.subscribe(DENIED, self._audit_denial)
        self.context.data_plane.handlers.handle(CLAIM_CODE, self.context.credential_use.claim)
        self.context.data_plane.handlers.handle(SIGN_OUT, self._sign_out)
        self.context.credentials.page.sign_out_checks.append(self._has_link_ended)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if records := {key: state.get(key, SignOut) for key in changed.of(SIGN_OUTS)}:
            self.context.data_plane.publish(SIGN_OUT_RECORDS, records)
        if links := {id_of_key(key): state.get(key, Link) for key in changed.of(LINKS)}:
            apps = {link_id: link and link.app_id for link_id, link in links.items()}
            self.context.data_plane.publish(LINK_APPS, apps)

    def configure(self) -> None:
        context = self.context
        provider = self._credentials.provider
        self._pages = None
        if (encryptor := load_encryptor(context.settings)) is not None:
            tickets = Tickets(encryptor, context.settings.section(OidcConfig))
            self._pages = SignInPages(context, provider, tickets, self._sign_out)

    def _has_link_ended(self, session: LinkSession) -> bool:
        keys = keys_for("", _LINK_REALM, session.id)
        records = (self.context.state.get(key, SignOut) for key in keys)
        return any(record.ends(_start_of(session)) for record in records if record is not None)

    def _audit_denial(self, details: dict[str, str]) -> None:
        if self._pages is not None:
            self._pages.audit_denial(details)

    async def check(self, now: float) -> Sequence[Finding]:
        if self._pages is not None and (error := self._pages.recent_failure(now)):
            # With the gateway as its subject, the unauthenticated /readyz would show the problem.
            return [Finding(SIGN_IN_FAILING, {"error": error}, Subject("provider", "oidc"))]
        return ()

    async def end_revived_sessions(self, committed: Committed, until: float) -> bool:
        """End the sessions, up to a Unix time, of passwords that a change has brought back.

        Returns False if that could not be stored.
        """
        revived = revived_sessions(committed.before, committed.change, int(until * 1000))
        for batch in batched(revived, _SIGN_OUTS_PER_CHANGE, strict=False):
            if not await self._sign_out(*batch):
                return False
        return True

    async def _sign_out(self, *ended: SignOut) -> bool:
        store = self.context.store
        if store is None or not store.live:
            return False
        try:
            # With one write at a time, visitors cannot fill the queue that other changes use.
            async with asyncio.timeout(_STORE_SECONDS), self._sign_out_lock:
                if all(_has_ended(store.state, each) for each in ended):
                    return True
                committed = await store.commit(partial(_plan_all, ended), BY_GATEWAY)
        except StateUnavailable, ChangeRefused, Conflict, TimeoutError:
            return False
        await self.context.acks.wait(committed.generation, _REPLICATION_SECONDS, tenants=(None,))
        return True


def end_sessions_of(state: ConfigState, name: str, now: float) -> StateChange:
    """Plan to end the sessions in apps that a person has begun up to a Unix time."""
    is_subject = name.startswith("sub:")
    if not (is_subject or re.fullmatch(EMAIL, name)):
        return {}
    user = name if is_subject else name.lower()
    return _plan(state, SignOut(user=user, until=int(now * 1000)))


def end_link_session(state: ConfigState, session: LinkSession) -> StateChange:
    """Plan to end the dashboard session of a sign-in link."""
    ended = SignOut(
        realm=_LINK_REALM,
        user=session.id,
        sessions=(_start_of(session),),
        lifetime=int(TOKEN_SECONDS),
    )
    return _plan(state, ended)


def _start_of(session: LinkSession) -> int:
    """Round up to Unix milliseconds, so that a link works right after all sessions were ended."""
    return int(session.started + 1) * 1000


def _has_ended(state: ConfigState, ended: SignOut) -> bool:
    stored = state.get(ended.key, SignOut)
    return stored is not None and stored.ends(ended.latest)


def _plan_all(ended: Iterable[SignOut], state: ConfigState) -> StateChange:
    change: StateChange = {}
    for each in ended:
        change = {**change, **_plan(state.with_change(change)[0] if change else state, each)}
    return change


def _plan(state: ConfigState, ended: SignOut) -> StateChange:
    stored = list(state.listed_records(SIGN_OUTS, SignOut))
    return plan_sign_out(stored, ended, int(time.time() * 1000))
