"""Connects the sign-in feature to the gateway."""

from collections.abc import Sequence
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from smartgw.control.api.operations import AccessGuard
from smartgw.control.context import Context
from smartgw.control.feature import Feature
from smartgw.features.credentials.feature import CredentialsFeature
from smartgw.features.sign_in.api import SignInPages, is_sign_in
from smartgw.features.sign_in.checks import check_provider
from smartgw.features.sign_in.data.extension import CLAIM_CODE, DENIED
from smartgw.features.sign_in.data.tickets import Tickets
from smartgw.settings.keys import load_encryptor
from smartgw.telemetry.problem import Finding, ProblemType, Severity, Subject

SIGN_IN_FAILING: Final = ProblemType(
    id="sign_in_failing",
    severity=Severity.WARNING,
    message="The last sign-in to an app failed: {error}.",
    effect="People cannot sign in. Existing sessions and API keys still work.",
    next="Check the provider and the oidc settings, and then sign in again.",
)
_MAX_USED_CODES: Final = 20_000
"""More sign-ins than a gateway can complete during the lifetime of a code."""


class SignInFeature(Feature):
    """Single sign-on for the visitors of apps."""

    data = "smartgw.features.sign_in.data.extension"
    problems = (SIGN_IN_FAILING,)

    def __init__(self, context: Context, credentials: CredentialsFeature) -> None:
        super().__init__(context)
        self._credentials = credentials
        self._pages: SignInPages | None = None
        self._used_codes: dict[str, None] = {}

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
        self.context.data_plane.handlers.handle(CLAIM_CODE, self._claim_code)
        self.context.data_plane.handlers.subscribe(DENIED, self._audit_denial)
        if self.context.store is not None:
            self.context.store.checks.append(check_provider)

    def configure(self) -> None:
        context = self.context
        provider = self._credentials.provider
        self._pages = None
        if provider is not None and (encryptor := load_encryptor(context.settings)) is not None:
            self._pages = SignInPages(context, provider, Tickets(encryptor, provider.config))

    def _audit_denial(self, details: dict[str, str]) -> None:
        if self._pages is not None:
            self._pages.audit_denial(details)

    async def check(self, now: float) -> Sequence[Finding]:
        if self._pages is not None and (error := self._pages.recent_failure(now)):
            # With the gateway as its subject, the unauthenticated /readyz would show the problem.
            return [Finding(SIGN_IN_FAILING, {"error": error}, Subject("provider", "oidc"))]
        return ()

    async def _claim_code(self, code_id: str) -> bool:
        if code_id in self._used_codes:
            return False
        if len(self._used_codes) >= _MAX_USED_CODES:
            del self._used_codes[next(iter(self._used_codes))]
        self._used_codes[code_id] = None
        return True
