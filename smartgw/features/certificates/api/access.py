"""Decides which certificates a caller may read or change, and what the caller learns of them."""

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from smartgw.base.hostnames import canonical_hostname, canonical_pattern, is_wildcard
from smartgw.base.permissions import Permission
from smartgw.base.reserved_names import Reserved
from smartgw.control.api.operations import ApiRequest, Reply
from smartgw.control.api.resources import Records
from smartgw.control.api.responses import ApiError, forbidden
from smartgw.control.context import Context
from smartgw.control.tenants.refusals import suspension_message
from smartgw.features.apps.queries import get_app, is_tenant_suspended, name_holder, serving_app
from smartgw.features.certificates import listing
from smartgw.features.certificates.advice import advise
from smartgw.features.certificates.api.models import certificate_resource
from smartgw.features.certificates.served import ServedCertificates
from smartgw.features.certificates.supplied.records import (
    SUPPLIED_CERTIFICATES,
    SuppliedCertificate,
)
from smartgw.features.domains.records import get_claim
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import ChangeOwners
lazy from smartgw.features.certificates.acme.status import CertificateStatus
lazy from smartgw.features.certificates.service import CertificateService


def for_tenant(certificate: Mapping[str, Any]) -> dict[str, Any]:
    """Return a certificate's status without the details of the platform."""
    reason, hint = advise(certificate.get("reason") or "", for_operator=False)
    hidden = {"gateway": None, "served_by": None}
    return {**certificate, **hidden, "reason": reason or None, "hint": hint}


def app_of_custom_name(state: ConfigState, reserved: Reserved, hostname: str) -> str | None:
    """Return the app that holds exactly this hostname or verified domain, or None."""
    if reserved.has_hostname(hostname) or "." not in hostname:
        return None
    holder = name_holder(state, hostname)
    return holder if holder == serving_app(state, hostname) else None


class CertificateAccess:
    """What all operations on certificates share.

    Attributes:
        service: Returns the certificate service, or None if no CA is configured.
        records: The uploads without renewal.
    """

    def __init__(
        self,
        service: Callable[[], CertificateService | None],
        served: ServedCertificates,
        context: Context,
    ) -> None:
        self._served = served
        self.service = service
        self._context = context
        self.records = Records(context, SUPPLIED_CERTIFICATES.prefix, "certificate", _supplied_json)

    def orders(self, call: ApiRequest) -> CertificateService:
        orders = self.service()
        if orders is None:
            message = "no CA is configured; set acme.directories, or upload with --no-renew"
            if not call.can_access(None):
                message = "the operator has not enabled managed certificates"
            raise ApiError(404, "acme_not_configured", message)
        return orders

    def order_json(
        self, call: ApiRequest, view: CertificateStatus, name: str, asked: str = ""
    ) -> dict[str, Any]:
        fields = listing.describe_order(self._served, view, name, asked)
        return certificate_resource(**(fields if call.can_access(None) else for_tenant(fields)))

    def observed(self, call: ApiRequest, record: SuppliedCertificate) -> dict[str, Any]:
        """Return the fields of a supplied certificate that do not belong in the audit log."""
        app_id = self.visible_app(call, record.id)
        return listing.describe_supplied(self._served, record) | {"app_id": app_id}

    def with_observed(self, call: ApiRequest, key: str, reply: Reply) -> Reply:
        record = self._context.state.get(key, SuppliedCertificate)
        if record is None or not isinstance(reply.body, dict):
            return reply
        return replace(reply, body=reply.body | self.observed(call, record))

    def visible_app(self, call: ApiRequest, name: str) -> str | None:
        app_id = self._served.app_of(name) if "." in name else None
        return app_id if call.can_access(self.tenant_of(app_id)) else None

    def may_supply(self, call: ApiRequest, tenant: str | None) -> bool:
        """Return whether the caller has access to a tenant's certificates without renewal."""
        is_trusted = call.can_access(None) or call.service.permissions.is_controller
        return is_trusted and call.can_access(tenant) and self.covers(call, "", app_id=None)

    def covers(self, call: ApiRequest, name: str, app_id: str | None) -> bool:
        """Return whether a token that is limited to apps or to domains covers a certificate."""
        permissions = call.service.permissions
        general = Permission.READ if call.request.method in ("GET", "HEAD") else Permission.WRITE
        if not permissions.covers_app(app_id):
            return False
        if general in permissions.granted:
            return True
        return app_id is not None and get_claim(self._context.state, name, app_id) is not None

    def require_covered(self, call: ApiRequest, name: str, app_id: str | None) -> None:
        if not self.covers(call, name, app_id):
            raise forbidden(f"{name} is not a verified domain of an app that your token covers")

    def tenant_of(self, app_id: str | None) -> str | None:
        return None if app_id is None else self._context.apps.tenant(app_id)

    def authorize_write(self, call: ApiRequest, name: str) -> str | None:
        """Return the app that holds a hostname. Raises ApiError if a tenant may not change it."""
        state, settings = self._context.state, self._context.settings
        reserved = Reserved.of(settings.base_domains, settings.hostnames)
        app_id = app_of_custom_name(state, reserved, name)
        self.require_covered(call, name, app_id)
        if call.can_access(None):
            return app_id
        app = None if app_id is None else get_app(state, app_id)
        if app is None or not call.can_access(app.effective_tenant):
            message = f"{name} is not a verified custom domain or a hostname of one of your apps"
            raise ApiError(404, "unknown_certificate", message)
        if is_tenant_suspended(state, app.effective_tenant):
            raise forbidden(suspension_message(app.effective_tenant))
        if app.state is AppState.SUSPENDED:
            raise forbidden(
                f"app {app_id} is suspended; only the platform can change its certificates"
            )
        return app_id

    async def audit_change(
        self,
        call: ApiRequest,
        action: str,
        name: str,
        *,
        app_id: str | None = None,
        before: object = None,
        after: object = None,
    ) -> None:
        subject = {"certificate": name}
        owners = ChangeOwners({self.tenant_of(app_id)}, set() if app_id is None else {app_id})
        await self._context.audit.record(call, action, subject, before, after, owners=owners)


def unknown_certificate(name: str) -> ApiError:
    return ApiError(404, "unknown_certificate", f"there is no certificate for {name}")


def canonical_name(text: str) -> str:
    """Return a canonical hostname or wildcard. Raises ValueError."""
    return canonical_pattern(text) if is_wildcard(text) else canonical_hostname(text)


def name_in_path(call: ApiRequest) -> str:
    """Return the name in a call's path, in canonical form if it is a hostname."""
    try:
        return canonical_name(call.path["hostname"])
    except ValueError:
        return call.path["hostname"]


def _supplied_json(_: ConfigState, record: SuppliedCertificate) -> dict[str, Any]:
    return certificate_resource(
        name=record.id,
        source="uploaded",
        renew=False,
        hostnames=sorted(record.hostnames),
        state="valid" if time.time() < record.not_after else "missing",
        not_after=record.not_after,
        listener=record.listener,
        labels=dict(record.labels),
        tenant=record.tenant,
        fingerprint=record.fingerprint,
    )
