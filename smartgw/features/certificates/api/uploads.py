"""The API operations that upload certificates and delete uploads."""

import base64
import time
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from hashlib import sha256

from smartgw.base.hostnames import canonical_hostname, is_wildcard, wildcard_of
from smartgw.control.api.models import rfc3339
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import DELETED, conflict_error, require_encryptor
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    bad_parameter,
    forbidden,
    parameter,
    state_conflict,
)
from smartgw.control.context import Context
from smartgw.features.apps.records import app_key
from smartgw.features.certificates.api.access import CertificateAccess, canonical_name, name_in_path
from smartgw.features.certificates.api.models import (
    MAX_CHAIN_CHARS,
    MAX_KEY_CHARS,
    CertificateResource,
    CertificateWrite,
    UploadQuery,
)
from smartgw.features.certificates.data.records import certificate_key
from smartgw.features.certificates.probes.findings import fingerprint
from smartgw.features.certificates.served import ServedCertificates
from smartgw.features.certificates.supplied.records import (
    MAX_CERTIFICATES,
    SUPPLIED_CERTIFICATES,
    SuppliedCertificate,
    supplied_key,
)
from smartgw.state.effects import Effect
from smartgw.state.interface import Conflict
from smartgw.state.kinds import Record
from smartgw_certs.selection import Certificate
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.shell import shell
lazy from smartgw.features.certificates.data.records import CertificateRecord
lazy from smartgw.features.certificates.data.trust import load_roots
lazy from smartgw.features.certificates.supplied.checks import check_certificate, check_loadable
lazy from smartgw.features.certificates.uploads import review_upload
lazy from smartgw_certs.checks import REJECTION_HINTS, CertificateRefused, load_upload


class CertificateUploads(Endpoints, tag="certificates"):
    """Stores uploads, with or without renewal."""

    def __init__(
        self, context: Context, served: ServedCertificates, access: CertificateAccess
    ) -> None:
        self._context = context
        self._served = served
        self._access = access

    @endpoint(
        "PUT",
        "/api/v3/certificates/{hostname}",
        ResponseSpec(200, "The certificate was stored.", CertificateResource),
        ResponseSpec(201, "A certificate without renewal was created.", CertificateResource),
        ResponseSpec(400, "The certificate is invalid. `cause` gives the reason."),
        ResponseSpec(409, "Visitors may reject it, so replacing a working one needs `force`."),
        versioned=True,
        scope=OperationScope.TENANTS,
        for_domains=True,
    )
    async def replace_certificate(
        self, call: ApiRequest, query: UploadQuery, body: CertificateWrite
    ) -> Reply:
        """Upload a certificate.

        All gateways serve it within seconds, and you can upload it before the hostname receives
        traffic. The gateways order a replacement when one sixth of its lifetime is left. A tenant
        can upload only for its apps' verified domains and hostnames, and its certificate is served
        only for the hostname in the path. Only the platform can name a wildcard there.

        The response has a warning if browsers may reject the certificate. If that would affect
        visitors who accept the current certificate, the upload needs `force`.

        With `renew: false`, no CA is needed, and the certificate stays until you delete it. This
        requires a platform or controller token. Preconditions and `wait` apply only in this case.
        """
        call.require_permission()
        await load_roots()
        return await (self._upload(call, body) if body.renew else self._supply(call, body))

    async def _upload(self, call: ApiRequest, body: CertificateWrite) -> Reply:
        if body.listener or body.labels or body.tenant or call.conditions:
            message = "must be false to use listener, labels, tenant or preconditions"
            raise BadBody(("/renew", message))
        for field, limit in (("certificate", MAX_CHAIN_CHARS), ("key", MAX_KEY_CHARS)):
            if len(getattr(body, field)) > limit:
                raise BadBody((f"/{field}", f"must have at most {limit} characters"))
        name = parameter(canonical_name, call.path["hostname"], "hostname")
        if is_wildcard(name) and not call.can_access(None):
            # An upload takes precedence, also over the certificates of other tenants below it.
            raise forbidden(
                "only the platform can upload a wildcard certificate; to have one ordered, add the "
                "_acme-challenge CNAME record that is listed with the domain"
            )
        orders = self._access.orders(call)
        app_id = self._access.authorize_write(call, name)
        hostnames = orders.view.describe(name)["hostnames"]
        if body.hostnames and body.hostnames != hostnames:
            raise BadBody(("/renew", "must be false to choose the hostnames"))
        uploader = None if call.can_access(None) else self._access.tenant_of(app_id)
        pem = body.certificate.encode(), body.key.encode()
        try:
            parsed = load_upload(*pem, time.time(), hostnames)
            try:
                check_loadable(parsed)
            except ValueError as error:
                raise BadBody(("/certificate", str(error))) from None
            # The handshake also finds the platform's upload for the subdomains that it lists.
            below = {each for each in parsed.names if each.partition(".")[2] == name}
            names = frozenset(hostnames if uploader else {*hostnames, *below})
            upload = replace(parsed, names=names, uploaded=True, record=certificate_key(name))
            warning = self._review(call, upload, overwritten=orders.view.stored(name))
            before, after = await orders.runner.upload(name, *pem, uploader=uploader or "")
        except CertificateRefused as refused:
            message = f"{refused}; {REJECTION_HINTS[refused.reason]}"
            details = {"cause": refused.reason.value}
            raise ApiError(400, "bad_certificate", message, extra_fields=details) from None
        except Conflict:
            raise state_conflict(
                f"another certificate for {name} was stored concurrently; retry the request"
            ) from None
        await self._access.audit_change(
            call,
            action="certificate.replace",
            name=name,
            app_id=app_id,
            before=_audit_summary(before),
            after=_audit_summary(after),
        )
        if warning:
            key = supplied_key(name) if app_id is None else app_key(app_id)
            call.intent.warn(self._context.state, Effect(key, "notice", warning))
        return Reply(self._access.order_json(call, orders.view, name))

    def _review(
        self,
        call: ApiRequest,
        upload: Certificate,
        *,
        overwritten: Certificate | None,
        others: Collection[SuppliedCertificate] = (),
        listener: str | None = None,
    ) -> str:
        """Return a warning about an upload, or "". Raises ApiError if the upload needs `force`."""
        review = review_upload(
            self._served,
            upload,
            overwritten=overwritten,
            others=others,
            listener=listener,
            now=time.time(),
        )
        if review.broken and not call.query.force:
            text = f"{review.broken} would lose a working certificate, and {review.warning}"
            effect = Effect(supplied_key(review.broken), "removed", text, needs_force=True)
            message = f"nothing was stored, because {text}; to upload it anyway, set force"
            details = {"warnings": [effect.as_json()]}
            raise ApiError(409, "needs_force", message, extra_fields=details)
        return review.warning

    async def _supply(self, call: ApiRequest, body: CertificateWrite) -> Reply:
        if not self._access.may_supply(call, body.tenant):
            raise forbidden(
                "an upload without renewal needs a platform token, or the tenant's controller"
            )
        name = name_in_path(call)
        if is_wildcard(name):
            message = f"without renewal, choose a name without dots, and list {name} in hostnames"
            raise bad_parameter("hostname", message)
        check = canonical_hostname if "." in name else partial(check_id, "certificate name")
        name = parameter(check, name, "hostname")
        hostnames = self._supplied_hostnames(name, body)
        key = supplied_key(name)
        encryptor = require_encryptor(self._context.settings)
        try:
            parsed = check_certificate(body.certificate, body.key, hostnames, body.listener)
        except ValueError as error:
            raise BadBody(("/certificate", str(error))) from None

        warning = ""

        def make(before: Record | None) -> Record:
            nonlocal warning
            count = len(self._context.state.listed(SUPPLIED_CERTIFICATES.prefix))
            if before is None and count >= MAX_CERTIFICATES:
                raise state_conflict(
                    f"there are already {count} uploads without renewal; delete unused ones"
                )
            previous = before.sealed if isinstance(before, SuppliedCertificate) else ""
            record = SuppliedCertificate(
                id=name,
                tenant=body.tenant,
                listener=body.listener,
                hostnames=hostnames,
                chain=parsed.chain.decode(),
                sealed=encryptor.seal_if_changed(key, parsed.key, previous),
                fingerprint=sha256(body.certificate.encode()).hexdigest(),
                not_before=parsed.not_before,
                not_after=parsed.not_after,
                labels=tuple(sorted(body.labels.items())),
            )
            # A failed condition takes precedence over the advice to use force.
            self._access.records.check_conditions(call, self._context.state.stored(key))
            warning = self._review_supplied(call, record)
            return record

        reply = await self._access.records.change(call, key, make, {"certificate": name})
        if warning:
            call.intent.warn(self._context.state, Effect(key, "notice", warning))
        return self._access.with_observed(call, key, reply)

    def _review_supplied(self, call: ApiRequest, record: SuppliedCertificate) -> str:
        stored = self._context.state.listed_records(SUPPLIED_CERTIFICATES.prefix, type(record))
        neighbors = {other.id: other for other in stored if other.listener == record.listener}
        before = neighbors.pop(record.id, None)
        return self._review(
            call,
            record.described,
            overwritten=None if before is None else before.described,
            others=neighbors.values(),
            listener=record.listener,
        )

    def _supplied_hostnames(self, name: str, body: CertificateWrite) -> tuple[str, ...]:
        """Return the sorted hostnames of an upload without renewal. Raises ApiError."""
        if not body.hostnames and "." not in name:
            raise BadBody(("/hostnames", f"list at least one, because {name} is not a hostname"))
        hostnames = body.hostnames or [name]
        # An upload must not pose as the certificate of a hostname that it does not serve.
        if "." in name and (body.listener is not None or name not in hostnames):
            message = f"it would not serve {name} on listen.https; choose a name without dots"
            raise bad_parameter("hostname", message)
        # An untrusted certificate would lock hosts and operators out of the API.
        for own in self._context.settings.hostnames if body.listener is None else ():
            if own in hostnames or wildcard_of(own) in hostnames:
                message = f"must not cover the gateway's own hostname {own}, unless it is renewed"
                raise BadBody(("/hostnames", message))
        return tuple(sorted(set(hostnames)))

    @endpoint(
        "DELETE",
        "/api/v3/certificates/{hostname}",
        DELETED,
        versioned=True,
        scope=OperationScope.CONTROLLER,
    )
    async def delete_certificate(self, call: ApiRequest) -> Reply:
        """Delete an uploaded certificate.

        An upload with renewal can be deleted only by the platform, without preconditions, and only
        if its hostname needs no certificate of its own. Otherwise, renew it to replace it. Open
        connections are not affected.
        """
        name = name_in_path(call)
        try:
            return await self._access.records.delete(
                call, supplied_key(name), {"certificate": name}
            )
        except ApiError as error:
            if error.status != 404 or "." not in name:
                raise
        return await self._delete_upload(call, name)

    async def _delete_upload(self, call: ApiRequest, name: str) -> Reply:
        orders = self._access.service()
        deleted = None
        if orders is not None and self._access.may_supply(call, None) and not call.conditions:
            try:
                deleted = await orders.runner.delete_upload(name)
            except Conflict:
                raise conflict_error() from None
        if deleted is None:
            raise ApiError(
                404,
                "unknown_certificate",
                f"{name} has no upload that can be deleted; replace a certificate that is in use "
                f"with `{shell(t'smartgw certs renew {name}')}`, or remove a file from certs.files",
            )
        await self._access.audit_change(
            call, "certificate.delete", name, before=_audit_summary(deleted)
        )
        return Reply(None, 204)


def _audit_summary(record: CertificateRecord | None) -> dict[str, object] | None:
    """Return what identifies a certificate in the audit log. The private key is left out."""
    if record is None or not record.chain:
        return None
    leaf = record.chain.partition("-----END")[0].partition("CERTIFICATE-----")[2]
    return {
        "names": list(record.names),
        "sha256": fingerprint(base64.b64decode(leaf)),
        "not_before": rfc3339(record.not_before),
        "not_after": rfc3339(record.not_after),
        "uploaded": record.uploaded,
    }
