"""Shows operators the failed submissions of the password form."""

import time
from contextlib import suppress
from typing import Final

from aiohttp import web

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.control.api.models import rfc3339
from smartgw.control.api.quotas import CLIENT
from smartgw.control.api.responses import APP_REFUSAL, ApiError
from smartgw.control.context import Context
from smartgw.features.credentials.tokens.sessions_api import AttemptLimiter
from smartgw.features.sign_in.data.tickets import Ticket
from smartgw.features.sign_in.data.topics import UserHash
from smartgw.proxy.plugins.passwords import Busy, Throttled, Verdict
from smartgw.telemetry.app_refusal import AppRefusal

AUDITED_PER_MINUTE: Final = 20
"""Per client address. That is enough for the wrong passwords and the lockout that follows them."""


class FormFailures:
    """Lists a failure under the app of its ticket, and writes it to the audit log."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._limiter = AttemptLimiter(AUDITED_PER_MINUTE)

    def record_verdict(
        self, request: web.Request, ticket: Ticket, user: UserHash, verdict: Verdict
    ) -> None:
        """Record a password that was not accepted, with the reason that Basic credentials get."""
        if isinstance(verdict, Throttled):
            reason = Reason.TOO_MANY_GUESSES
            cause = "the password was not checked"
            self.record(request, ticket, reason, cause, user, retry_after=verdict.seconds)
        elif isinstance(verdict, Busy):
            cause = CapacityLimit.PASSWORD_CHECKS.detail
            self.record(request, ticket, Reason.OVERLOADED, cause, user)
        else:
            cause = "the username or password is wrong"
            self.record(request, ticket, Reason.PASSWORD_REQUIRED, cause, user)

    def record(
        self,
        request: web.Request,
        ticket: Ticket,
        reason: Reason,
        cause: str,
        user: UserHash | None = None,
        *,
        retry_after: int = 0,
    ) -> None:
        """Record a refused submission. `cause` must not repeat anything that the visitor sent."""
        tenant, app_id, hostname = ticket.audience
        # People type their password into the wrong field, so an unknown name is never recorded.
        name = user.check.name.decode() if user is not None and user.check.exists else ""
        # A tenant could otherwise try names in its own form to find the platform's users.
        is_platform_user = user is not None and user.is_platform
        request[APP_REFUSAL] = AppRefusal(
            tenant=tenant,
            app_id=app_id,
            reason=reason.value,
            cause=f"in the sign-in form for {hostname}, {cause}",
            caller="" if is_platform_user else name,
            retry_after=retry_after,
        )
        details = {
            "subject": f"password:{name}" if name else None,
            "tenant": tenant,
            "app_id": app_id,
            "hostname": hostname,
            "client_ip": request[CLIENT],
            "reason": reason.value,
            "locked_until": rfc3339(time.time() + retry_after) if retry_after else None,
        }
        with suppress(ApiError), self._limiter.attempt(request[CLIENT]):
            self._context.audit.event("app.sign_in_failure", details)
