"""Connects the credentials feature to the gateway."""

import time
from collections.abc import Iterable, Sequence
from typing import Final

from smartgw.base.jwks import MAX_NAME
from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.credentials.host_revocation import HostRevocationApi
from smartgw.features.credentials.join_tokens import JoinTokensApi
from smartgw.features.credentials.keys.api import KeysApi
from smartgw.features.credentials.keys.budget_groups import GROUPS
from smartgw.features.credentials.keys.budget_groups_api import BudgetGroupsApi
from smartgw.features.credentials.keys.records import KEYS
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.credentials.tokens import expiry
from smartgw.features.credentials.tokens.api import EndAppSessions, TokensApi
from smartgw.features.credentials.tokens.oidc import OidcProvider
from smartgw.features.credentials.tokens.pending_sign_outs import EndLinkSession, PendingSignOuts
from smartgw.features.credentials.tokens.records import (
    API_TOKENS,
    ApiToken,
    TokenRole,
    tokens_in,
    verify_api_token,
)
from smartgw.features.credentials.tokens.sessions import grant_ids
from smartgw.features.credentials.tokens.sessions_api import SessionsApi
from smartgw.features.credentials.tokens.tenant_api import TenantTokensApi
from smartgw.features.distribution.feature import DistributionFeature
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.tunnels.feature import TunnelsFeature
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.auth.jwt import Caller, CredentialRefusal
from smartgw.proxy.worker.topics import API_KEY_USED, API_KEYS, API_TOKEN_DIGESTS, BUDGET_GROUPS
from smartgw.routing.access_config import BudgetGroup
from smartgw.state.config_state import ConfigState, StateChange, StateDiff
from smartgw.telemetry.problem import Finding

_EXPIRY_SCAN_SECONDS: Final = 600.0
_USE_CHECK_SECONDS: Final = 60.0
"""How often to read whether the tokens that expire soon have been used at other gateways."""


class CredentialsFeature(Feature):
    """API keys, API tokens, dashboard sessions and join tokens."""

    problems = (expiry.TOKEN_EXPIRING,)
    api_tags = (
        Tag("keys", "API keys that control access to non-public apps."),
        Tag("tokens", "API tokens for people and pipelines, and dashboard sessions."),
    )
    path_parameters = (
        PathParameter("budget_group", "The name of a budget group.", example="research"),
        PathParameter(
            "key_id",
            "The ID of an API key: the part between the first two `_` characters of the secret.",
            example="4f1c9ab2d7e0",
            pattern="^[0-9a-z]{12}$",
        ),
        PathParameter(
            "token_name",
            "The name of an API token, or `user:NAME` for all sessions of a person.",
            example="deploy",
            max_length=MAX_NAME,
        ),
    )

    def __init__(
        self,
        context: Context,
        hosts: HostsFeature,
        tunnels: TunnelsFeature,
        distribution: DistributionFeature,
        end_app_sessions: EndAppSessions,
        end_link_session: EndLinkSession,
    ) -> None:
        super().__init__(context)
        self._host_revocation = HostRevocationApi(context, hosts.known)
        self._join_tokens = JoinTokensApi(context, tunnels.service, distribution.api)
        self.provider: OidcProvider | None = None
        self._grant_ids: frozenset[str] = frozenset()
        self._published: dict[str, tuple[str, ...]] = {}
        """The digests that the data planes have, by record key."""
        self._end_app_sessions = end_app_sessions
        self._sign_outs = PendingSignOuts(context, end_link_session)
        self._expiring: dict[str, ApiToken] = {}
        """The service tokens that were about to expire when they were last read, by key."""
        self._tokens_read_at = 0.0
        self._next_use_check = 0.0

    def routes(self) -> Iterable[BoundOperation]:
        sessions = SessionsApi(self.context, lambda: self.provider, self._sign_outs)
        return (
            *KeysApi(self.context).routes(),
            *BudgetGroupsApi(self.context).routes(),
            *self._join_tokens.routes(),
            *self._host_revocation.routes(),
            *TokensApi(self.context, self._plan_sign_outs).routes(),
            *TenantTokensApi(self.context).routes(),
            *sessions.routes(),
        )

    async def load(self) -> None:
        self.configure()
        context = self.context
        context.data_plane.handlers.subscribe(API_KEY_USED, context.credential_use.note)
        await self._sign_outs.load()
        context.credentials.page.sign_out_checks.append(
            lambda session: self._sign_outs.has_ended(session.id)
        )

    async def stop(self) -> None:
        await self._sign_outs.close()

    async def check(self, now: float) -> Sequence[Finding]:
        if self._sign_outs and not self.tasks.running("sign-outs"):
            self.tasks.once(self._sign_outs.retry(), name="sign-outs")
        uses = self.context.credential_use
        wall_time = time.time()
        if abs(wall_time - self._tokens_read_at) >= _EXPIRY_SCAN_SECONDS:
            self._tokens_read_at = wall_time
            for token in tokens_in(self.context.state, TokenRole.SERVICE):
                self._note_expiry(self.context.state, token.key, wall_time)
        tokens = expiry.expiring(self._expiring.values(), wall_time)
        store = self.context.store
        if tokens and store is not None and store.live and now >= self._next_use_check:
            self._next_use_check = now + _USE_CHECK_SECONDS
            self.tasks.once(uses.refresh([token.id for token in tokens]), name="token uses")
        return expiry.findings(tokens, uses.last_used, wall_time)

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        if group_keys := changed.of(GROUPS.prefix):
            groups = {key.partition(".")[2]: state.get(key, BudgetGroup) for key in group_keys}
            self.context.data_plane.publish(BUDGET_GROUPS, groups)
        if keys := {key.partition(".")[2]: state.get(key, ApiKey) for key in changed.of(KEYS)}:
            self.context.data_plane.publish(API_KEYS, keys)
        removed: list[str] = []
        added: dict[str, str] = {}
        for key in changed.of(API_TOKENS):
            self._note_expiry(state, key, time.time())
            removed += self._published.pop(key, ())
            if (token := state.get(key, ApiToken)) is not None:
                self._published[key] = token.credential.digests
                added |= dict.fromkeys(self._published[key], token.id)
        if removed or added:
            self.context.data_plane.publish(API_TOKEN_DIGESTS, {**dict.fromkeys(removed), **added})

    def _note_expiry(self, state: ConfigState, key: str, now: float) -> None:
        token = state.get(key, ApiToken)
        if token is not None and token.role is TokenRole.SERVICE and expiry.expiring([token], now):
            self._expiring[key] = token
        else:
            self._expiring.pop(key, None)

    def configure(self) -> None:
        config = self.context.settings.section(OidcConfig)
        secret = config.client_secret and self.context.settings.secret(config.client_secret)
        self.provider = None if config.issuer is None else OidcProvider(config, secret)
        self._grant_ids = grant_ids(config)

    def _plan_sign_outs(self, state: ConfigState, name: str, now: float) -> StateChange:
        return {} if self.provider is None else self._end_app_sessions(state, name, now)

    def verify_api_token(self, token: str) -> Caller | CredentialRefusal:
        """Return the caller that an API token belongs to, or why the token is refused."""
        state = self.context.state
        # A remote gateway has a state but no store, and accepts no API tokens.
        if self.context.store is None:
            return CredentialRefusal.UNKNOWN_KEY
        verdict = verify_api_token(state, token, self._grant_ids, time.time())
        if isinstance(verdict, Caller):
            if self._sign_outs.has_ended(verdict.session_id):
                return CredentialRefusal.UNKNOWN_KEY
            self.context.credential_use.note(verdict.tokens[0])
        return verdict
