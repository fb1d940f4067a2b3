"""Connects API tokens to the gateway."""

import time
from collections.abc import Iterable

from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.tokens.api import TokensApi
from smartgw.features.tokens.records import API_TOKENS, verify_api_token
from smartgw.proxy.auth.jwt import Caller, Refusal


class TokensFeature(Feature):
    """API tokens."""

    kinds = (API_TOKENS,)
    api_tags = (Tag("tokens", "API tokens, for people and pipelines without an issuer."),)
    path_parameters = (PathParameter("token_name", "The name of an API token.", example="deploy"),)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        context.credentials.verify_api_token = self._verify

    def routes(self) -> Iterable[BoundOperation]:
        return TokensApi(self.context).bounds

    def _verify(self, token: str) -> Caller | Refusal:
        state = self.context.state
        # A remote gateway has a state but no store, and accepts no API tokens.
        if state is None or self.context.store is None:
            return Refusal.UNKNOWN_KEY
        return verify_api_token(state, token, time.time())
