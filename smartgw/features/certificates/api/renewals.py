"""The API operation that renews a certificate."""

import json
import time
from typing import Final

from smartgw.control.api.models import WARNINGS_HEADER
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.responses import ApiError, rate_limited
from smartgw.features.certificates import listing
from smartgw.features.certificates.api.access import CertificateAccess, unknown_certificate
from smartgw.features.certificates.api.models import RenewalQuery
from smartgw.features.certificates.served import ServedCertificates, source_of
from smartgw.features.certificates.supplied.records import supplied_key
from smartgw.state.effects import Effect
from smartgw.state.interface import Conflict

_WEEK_SECONDS = 7 * 86_400
MAX_WEEKLY_ISSUES: Final = 3
"""A tenant cannot renew a certificate that was issued this often in a week. Public CAs allow 5."""


class CertificateRenewals(Endpoints, tag="certificates"):
    """Starts orders ahead of their schedule."""

    def __init__(self, served: ServedCertificates, access: CertificateAccess) -> None:
        self._served = served
        self._access = access

    @endpoint(
        "POST",
        "/api/v3/certificates/{hostname}/renew",
        ResponseSpec(204, "The renewal was scheduled."),
        ResponseSpec(409, "An order is already in progress, or the gateways order none for it."),
        stateless=True,
        scope=OperationScope.TENANTS,
        for_domains=True,
    )
    async def renew_certificate(self, call: ApiRequest, query: RenewalQuery) -> Reply:
        """Renew a certificate now.

        The new certificate gets a new private key. The current certificate is served until the new
        one has been issued. A tenant gets 429 if the certificate was already issued three times in
        the last week.
        """
        call.require_permission()
        name = call.path["hostname"].lower()
        orders = self._access.orders(call)
        app_id = self._access.authorize_write(call, name)
        is_platform = call.can_access(None)
        if query.retry_only:
            if orders.view.find(name) != name:
                raise _not_renewable(self._served, name)
            await orders.runner.recheck(name, by_operator=is_platform)
            await self._access.audit_change(call, "certificate.renew", name, app_id=app_id)
            return Reply(None, 204)
        issues = orders.view.issues_since(name, time.time() - _WEEK_SECONDS)
        if not is_platform and issues >= MAX_WEEKLY_ISSUES:
            raise rate_limited(
                f"the certificate for {name} was issued {issues} times in the last week; retry in "
                "a few days, or upload your own certificate",
                86400,
            )
        try:
            exists = await orders.runner.renew(name, ends_pause=is_platform)
        except Conflict:
            message = f"a certificate for {name} is already being ordered; check again in a minute"
            raise ApiError(409, "order_in_progress", message) from None
        if not exists:
            raise _not_renewable(self._served, name)
        await self._access.audit_change(call, "certificate.renew", name, app_id=app_id)
        if "renew" in listing.describe_order(self._served, orders.view, name)["actions"]:
            return Reply(None, 204)
        message = f"visitors keep getting the upload or file for {name} until it is removed"
        warning = Effect(supplied_key(name), "ineffective", message)
        return Reply(None, 204, headers={WARNINGS_HEADER: json.dumps([warning.as_json()])})


def _not_renewable(served: ServedCertificates, name: str) -> ApiError:
    """Return the error for a name whose certificate the gateways do not order."""
    if (certificate := served.find(name)) is None:
        return unknown_certificate(name)
    stored_as = listing.name_of(certificate)
    if source_of(certificate) == "ordered" and stored_as != name:
        why = f"it is covered by the certificate {stored_as}; renew that one instead"
    elif served.app_of(name) is None:
        why = "no app serves it yet; if it is a custom domain, verify it first"
    else:
        why = "the gateways order none for it; replace the upload or the file instead"
    message = f"the certificate for {name} cannot be renewed, because {why}"
    return ApiError(409, "not_renewable", message)
