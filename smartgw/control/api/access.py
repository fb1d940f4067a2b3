"""Authenticates and authorizes the requests for API operations."""

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final
from urllib.parse import quote

from aiohttp import web

from smartgw.base.permissions import TENANT_HEADER, Permission, Permissions
from smartgw.client.operator_proof import NONCE_HEADER
from smartgw.control.api.anonymous import leave_anonymous_allowance, wait_outside_allowance
from smartgw.control.api.authentication import (
    READ_ONLY_ISSUER,
    Credentials,
)
from smartgw.control.api.operations import Access, Operation, OperationScope
from smartgw.control.api.parsing import OnBytes, app_in_path
from smartgw.control.api.quotas import ServiceRates
from smartgw.control.api.responses import (
    RATE_LIMIT_HEADERS,
    ApiError,
    allow,
    forbidden,
    parameter,
    require_app,
    require_permission,
    set_account,
    set_caller,
    unauthorized,
    unknown,
)
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw_hosts.protocol.ids import check_id

SIGN_OUT_PATH: Final = "/api/v3/sessions/current"
_REJECTION_DELAY_SECONDS: Final = 0.005
"""Minimum time before a 401 is sent. It exceeds the duration of any credential check, so timing
reveals nothing.
"""
_ONLY_DOMAINS: Final = frozenset((Permission.DOMAINS,))


def unmetered(chunk: int, total: int) -> None:
    """Do nothing. This is the body chunk callback for requests that have no quota."""


class Admission:
    """Applies tenant limits to API requests. This base class enforces none."""

    def refuse_if_suspended(self, tenants: frozenset[str]) -> None:
        """Raise ApiError if a token for these tenants cannot write because of a suspension."""

    async def can_access_app(self, permissions: Permissions, app_id: str) -> bool:
        """Return whether an app belongs to one of a token's tenants."""
        return False

    def within_quotas(
        self, request: web.Request, operation: Operation, caller: Caller | None, *, internal: bool
    ) -> contextlib.AbstractAsyncContextManager[OnBytes]:
        """Count a request toward its tenant's quotas while it is in progress. Raises ApiError.

        The context manager yields the function to call for each chunk of the request body.
        """
        return contextlib.nullcontext(unmetered)


type Authenticator = Callable[[web.Request], Caller | None]


class AccessGuard:
    """Authenticates and authorizes the requests on one listener.

    Args:
        internal: Also accept operator and dashboard tokens.
        admission: The tenant limits, shared by all listeners.
        authenticate_gateway: Identifies the callers of operations with `Access.GATEWAY`.
    """

    def __init__(
        self,
        credentials: Credentials,
        rates: ServiceRates,
        *,
        internal: bool,
        admission: Admission | None = None,
        authenticate_gateway: Authenticator = lambda request: None,
    ) -> None:
        self.admission = admission or Admission()
        self._authenticate_gateway = authenticate_gateway
        self._credentials = credentials
        self._rates = rates
        self.internal = internal

    async def admit(
        self, request: web.Request, access: Access, *, metered: bool = False
    ) -> Caller | None:
        """Authenticate a request and return the caller.

        Args:
            metered: Skip the rate limit, because the handler charges the caller later.

        Raises:
            ApiError: The caller is rejected. All authentication failures get the same response.
        """
        if access is Access.OPEN:
            self.charge_public_request(request)
            return None
        loop = asyncio.get_running_loop()
        started = loop.time()
        auth_headers = request.headers.getall("Authorization", ())
        caller = self._credentials.dashboard_caller(auth_headers) if self.internal else None
        before_reload = partial(wait_outside_allowance, request, "issuer keys")
        if access is Access.GATEWAY:
            caller = self._authenticate_gateway(request)
        elif caller is not None:
            is_write = request.method not in ("GET", "HEAD") and request.path != SIGN_OUT_PATH
            if caller.issuer == READ_ONLY_ISSUER and is_write:
                message = "this dashboard session is read-only; run: smartgw dashboard --write"
                raise ApiError(403, "read_only", message)
        elif self.internal and not auth_headers and NONCE_HEADER in request.headers:
            pass  # A local command is locating the operator token; this is not a failed login.
        elif access is Access.SERVICE:
            caller = await self._credentials.service(
                auth_headers, internal=self.internal, before_reload=before_reload
            )
        elif self.internal and self._credentials.operator.matches(auth_headers):
            caller = self._credentials.operator.caller
        else:
            caller = await self._credentials.caller(auth_headers, before_reload=before_reload)
        leave_anonymous_allowance(request)
        if caller is None:
            # Delay every rejection equally, so that timing does not reveal which check failed.
            await asyncio.sleep(started + _REJECTION_DELAY_SECONDS - loop.time())
            raise unauthorized(self._challenge(request), sessions=access is Access.SIGNED_IN)
        if caller.role is Role.SERVICE:
            caller = _as_controller(caller, request.headers.get(TENANT_HEADER))
        set_caller(request, caller)
        if caller.role is Role.SERVICE and not metered:
            request[RATE_LIMIT_HEADERS], rejection = self._rates.charge(caller)
            if rejection is not None:
                raise rejection
        return caller

    async def authorize(self, request: web.Request, operation: Operation, caller: Caller) -> None:
        """Raise ApiError if the caller's permissions do not cover an operation."""
        permissions, scope = caller.permissions, operation.effective_scope
        permission = operation.permission_for(caller)
        _check_narrow_token(request, operation, permissions)
        if operation.writes and permissions.tenants:
            self.admission.refuse_if_suspended(permissions.tenants)
        if scope is None or (operation.dry_runs and Permission.READ in permissions.granted):
            return
        if permissions.tenants is None or scope is OperationScope.PLATFORM:
            allow(permissions, permission, tenant=None)
        elif scope is OperationScope.CONTROLLER:
            if not permissions.is_controller:
                allow(permissions, permission, tenant=None)
            require_permission(permissions, permission)
        elif scope is OperationScope.APP:
            app_id = app_in_path(request, operation)
            if not await self.admission.can_access_app(permissions, app_id):
                raise unknown("app", app_id)
            require_permission(permissions, permission)

    def charge_public_request(self, request: web.Request) -> None:
        """Charge a public operation to the calling service's own rate limit.

        Otherwise other clients at the same address could use up the service's limit. A service that
        is over its limit counts as an anonymous caller. The internal listener does not limit by
        address.
        """
        auth_headers = request.headers.getall("Authorization", ())
        if self.internal or not auth_headers:
            return
        caller = self._credentials.identify(auth_headers)
        if caller is not None and caller.role is Role.SERVICE:
            limit_headers, rejection = self._rates.charge(caller)
            if rejection is None:
                request[RATE_LIMIT_HEADERS] = limit_headers
                set_account(request, caller.permissions.tenants)

    def _challenge(self, request: web.Request) -> str:
        operator = self._credentials.operator
        if not self.internal or operator.path is None:
            return 'Bearer realm="smartgw"'
        # Point local commands to the token file, and prove that it is safe to send the token here.
        challenge = f'Bearer realm="smartgw", operator="{quote(str(operator.path))}"'
        nonce, transport = request.headers.get(NONCE_HEADER), request.transport
        if nonce is not None and transport is not None:
            proof = operator.proof(nonce, *transport.get_extra_info("sockname")[:2])
            challenge += f', proof="{proof}"' if proof else ""
        return challenge


def _is_narrow(permissions: Permissions) -> bool:
    """Return whether a token is for given apps, or for domains alone."""
    return permissions.apps is not None or permissions.granted == _ONLY_DOMAINS


def _check_narrow_token(
    request: web.Request, operation: Operation, permissions: Permissions
) -> None:
    """Deny a narrow token whatever is not declared open to it."""
    if not _is_narrow(permissions):
        return
    if operation.for_apps and operation.effective_scope is None:
        return  # it needs no permission and concerns no app
    if permissions.granted == _ONLY_DOMAINS and not operation.for_domains:
        require_permission(permissions, operation.required_permission)
    if permissions.apps is None:
        return
    if not (
        operation.for_apps
        or operation.for_domains
        or operation.effective_scope is OperationScope.APP
    ):
        require_app(permissions, None)
    if "app_id" in operation.parameters:
        require_app(permissions, app_in_path(request, operation))


def _as_controller(caller: Caller, tenant: str | None) -> Caller:
    """Mark a controller's request, and limit it to the tenant that it names. Raises ApiError."""
    permissions = caller.permissions
    if tenant is None:
        if permissions.tenants is None or Permission.CONTROLLER not in permissions.granted:
            return caller
        return replace(caller, permissions=replace(permissions, is_controller=True))
    parameter(partial(check_id, "tenant id"), tenant, TENANT_HEADER)
    # A platform token can already do all that a controller can.
    if permissions.tenants is not None:
        require_permission(permissions, Permission.CONTROLLER)
    if not permissions.can_access(tenant):
        raise forbidden(
            f"the token cannot act for tenant {tenant}; create one with --tenant {tenant}"
        )
    return replace(
        caller, permissions=replace(permissions, tenants=frozenset((tenant,)), is_controller=True)
    )
