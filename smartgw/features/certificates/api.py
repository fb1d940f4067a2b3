"""API endpoints for listing, renewing and uploading certificates."""

import asyncio
import base64
import json
import shlex
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from hashlib import sha256
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple

from pydantic import AfterValidator, Field

from smartgw.base.hostnames import (
    MAX_HOSTNAME,
    canonical_hostname,
    canonical_pattern,
    wildcard_of,
)
from smartgw.base.pasted import MAX_PASTED, Search
from smartgw.base.permissions import Permission
from smartgw.base.reserved_names import Reserved
from smartgw.base.slices import top_rows
from smartgw.control.api.models import WARNINGS_HEADER, Flag, Id, Model, PageSize, StoredPage, Time
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import DELETED, Records, conflict_error, require_encryptor
from smartgw.control.api.responses import (
    ApiError,
    BadBody,
    bad_parameter,
    forbidden,
    parameter,
    rate_limited,
    rfc3339,
    state_conflict,
    unavailable,
)
from smartgw.control.context import Context
from smartgw.control.tenants.refusals import suspension_message
from smartgw.features.apps.queries import get_app, is_tenant_suspended, name_holder, serving_app
from smartgw.features.apps.records import App, Labels, app_key
from smartgw.features.certificates import listing
from smartgw.features.certificates.advice import advise
from smartgw.features.certificates.data.records import certificate_key
from smartgw.features.certificates.probes.findings import fingerprint
from smartgw.features.certificates.served import ServedCertificates, is_supplied, source_of
from smartgw.features.certificates.supplied.records import (
    MAX_CERTIFICATES,
    MAX_CHAIN_LENGTH,
    MAX_HOSTNAMES,
    MAX_KEY_LENGTH,
    SUPPLIED_CERTIFICATES,
    SuppliedCertificate,
    supplied_key,
)
from smartgw.features.domains.records import get_claim
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState, Stored
from smartgw.state.effects import Effect
from smartgw.state.interface import ChangeOwners, Conflict, warn
from smartgw.state.kinds import Record
from smartgw.state.lookups import BY_TENANT
from smartgw_certs.dns_provider import DnsProvider, ProviderFailed
from smartgw_certs.selection import Certificate
from smartgw_hosts.protocol.ids import check_id

if TYPE_CHECKING:
    from smartgw.features.certificates.acme.status import CertificateStatus
    from smartgw.features.certificates.data.records import CertificateRecord
    from smartgw.features.certificates.service import CertificateService


_MAX_CHAIN_CHARS, _MAX_KEY_CHARS = 24_000, 4_096
"""Limits for an upload that shares its record with an order. They fit a 4,096-bit RSA key."""
_WEEK_SECONDS = 7 * 86_400
_BATCH_SIZE = 50
MAX_WEEKLY_ISSUES: Final = 3
"""A tenant cannot renew a certificate that was issued this often in a week. Public CAs allow 5."""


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


class CertificateOptions(Model):
    """Where a certificate is served, and who renews it."""

    renew: bool = Field(
        default=True,
        description=(
            "Whether the gateways order a replacement before it expires. Must be false to set "
            "`hostnames`, `listener`, `labels` or `tenant`."
        ),
    )
    listener: Id | None = Field(
        default=None,
        description="The named listener that uses the certificate, or null for `listen.https`.",
    )
    labels: Labels = Field(
        default={},
        description="Key-value metadata. Keys that start with `k8s/` are reserved for Kubernetes.",
    )
    tenant: Id | None = Field(
        default=None, description="The tenant whose `supplied_certificates` quota it counts toward."
    )


class CertificateResource(CertificateOptions):
    """A TLS certificate, without its private key.

    If the gateways order a certificate for the name but serve another one, `source`, `renew`,
    `state`, `warning` and `not_after` describe the one that is served.
    """

    name: str = Field(examples=["smart-app.example"])
    source: Literal["ordered", "uploaded", "file"] = Field(examples=["ordered"])
    hostnames: list[str] = Field(examples=[["smart-app.example", "*.smart-app.example"]])
    app_id: str | None = Field(
        description="The app that owns the domain, or null if the certificate is not for one app."
    )
    state: str = Field(
        examples=["valid"],
        description=(
            "`valid`, `failing` (still valid, but the last renewal attempt failed), `ordering`, "
            "`missing` (not issued yet, or expired), `untrusted` (browsers reject it) or `unused` "
            "(no app has its hostnames, or other certificates are served for them)."
        ),
    )
    warning: str | None = Field(description="Why some or all browsers reject the certificate.")
    served_by: str | None = Field(
        description="The name of another certificate that is served instead. Null for tenants."
    )
    actions: list[Literal["renew", "delete"]] = Field(
        examples=[["renew"]], description="The operations that apply to the certificate."
    )
    not_after: Time | None = Field(description="When the certificate expires.")
    next_order_at: Time | None = Field(description="When the next certificate will be ordered.")
    gateway: str | None = Field(
        description="The gateway that is currently running the order, if any."
    )
    failures: int = Field(examples=[0], description="The number of consecutive failed orders.")
    reason: str | None = Field(description="Why the certificate could not be issued or renewed.")
    since: Time | None = Field(description="When the failures began.")
    hint: str | None = Field(description="How to fix the problem.")
    fingerprint: str | None = Field(
        description="For an upload without renewal, the SHA-256 of `certificate` as it was sent."
    )
    etag: str | None = Field(description="The version of an upload without renewal.")
    updated_at: Time | None = Field(description="When that version was stored.")


class CertificateWrite(CertificateOptions):
    """A certificate and private key to upload. The key is encrypted before it is stored."""

    certificate: str = Field(
        max_length=MAX_CHAIN_LENGTH,
        description="The certificate and its intermediates in PEM format, in any order.",
    )
    key: str = Field(
        max_length=MAX_KEY_LENGTH,
        repr=False,
        description="The private key in PEM format, without a passphrase.",
    )
    hostnames: list[
        Annotated[str, Field(max_length=MAX_HOSTNAME), AfterValidator(canonical_pattern)]
    ] = Field(
        default=[],
        max_length=MAX_HOSTNAMES,
        description=(
            "The hostnames or wildcards to serve it for, or `*` for the default certificate of a "
            "named listener. Defaults to the hostname in the path."
        ),
    )


class DnsProviderWrite(Model):
    """An account with a DNS provider. The credentials are encrypted before they are stored."""

    provider: str = Field(
        pattern="^[a-z0-9]{1,32}$",
        examples=["cloudflare"],
        description="The provider's name in dns-lexicon.",
    )
    credentials: dict[
        Annotated[str, Field(max_length=64)], Annotated[str, Field(max_length=_MAX_KEY_CHARS)]
    ] = Field(
        max_length=8,
        repr=False,
        examples=[{"auth_token": "secret"}],
        description="The provider's options in dns-lexicon.",
    )


class RenewalQuery(Model):
    """Chooses between a renewal and a retry."""

    retry_only: bool = Field(
        default=False,
        description="Only repeat a failed attempt, and do not override a failed check.",
    )


class UploadQuery(Model):
    """Confirms an upload."""

    force: Flag = Field(
        default=False,
        description="Replace a working certificate, although its visitors may reject the new one.",
    )


class CertificatesQuery(Model):
    """Selects certificates, and the private root certificate to return."""

    app: str | None = Field(
        default=None, max_length=256, description="Return only this app's certificates."
    )
    renew: bool | None = Field(
        default=None,
        description="Return only the names that the gateways order for, or only the others.",
    )
    match: str = Field(
        default="",
        max_length=MAX_PASTED,
        description="Text that a name or the app ID must contain, or a URL with such a hostname.",
    )
    limit: PageSize | None = Field(
        default=None, description="The page size. By default, all certificates are returned."
    )
    cursor: str = Field(
        default="",
        pattern="^([0-9a-f]{2}){0,300}$",
        description="The `next_cursor` from the previous page.",
    )
    root_of: str | None = Field(
        None,
        max_length=253,
        description="If set, `roots` contains only the root certificate for this hostname.",
        examples=["shop.localhost"],
    )


class CertificateList(StoredPage):
    """A page of certificates, sorted by name."""

    certificates: list[CertificateResource]
    found: int = Field(examples=[1], description="The number of matches on all pages.")
    automatic: bool = Field(description="Whether a CA is configured.")
    accounts: dict[str, str] = Field(
        description=(
            "The ACME account URL for each CA that this gateway has contacted since it started, "
            "for use in CAA records."
        )
    )
    roots: dict[str, str] = Field(
        description="The root certificates of the private CA in PEM format, keyed by domain."
    )


class _Entry(NamedTuple):
    """A row of the list. `position` is unique, even if several sources have the same name."""

    position: str
    app_id: str | None
    hostnames: Collection[str]
    describe: Callable[[], dict[str, Any]]


class CertificateControl(Endpoints, tag="certificates"):
    """Lists, renews and replaces certificates.

    `certificates` returns the certificate service, or None if no CA is configured.
    """

    def __init__(
        self,
        certificates: "Callable[[], CertificateService | None]",
        served: ServedCertificates,
        context: Context,
    ) -> None:
        self._served = served
        self._certificates = certificates
        self._context = context
        self._records = Records(
            context, SUPPLIED_CERTIFICATES.prefix, "certificate", _supplied_json
        )

    def _orders(self, call: ApiRequest) -> "CertificateService":
        orders = self._certificates()
        if orders is None:
            message = "no CA is configured; set acme.directories, or upload with --no-renew"
            if not call.can_access(None):
                message = "the operator has not enabled managed certificates"
            raise ApiError(404, "acme_not_configured", message)
        return orders

    @endpoint(
        "GET",
        "/api/v3/certificates",
        CertificateList,
        scope=OperationScope.TENANTS,
        for_domains=True,
    )
    async def list_certificates(self, call: ApiRequest, query: CertificatesQuery) -> Reply:
        """List certificates.

        Includes the certificates in this gateway's `certs.files`. A tenant sees only the names that
        the gateways order for its apps, and no accounts or roots.
        """
        call.require_permission()
        store = self._context.store
        age = 0.0 if store is None else store.age
        if query.renew is False and age is None:
            # A controller must not conclude that its certificates are gone.
            raise unavailable("the shared state has not been loaded yet; try again")
        root_of = query.root_of and parameter(canonical_hostname, query.root_of, "root_of")
        orders = self._certificates()
        body = {
            "automatic": orders is not None,
            "accounts": {},
            "roots": {},
            "age_seconds": round(age or 0.0, 3),
        }
        if (
            orders is not None
            and call.can_access(None)
            and Permission.READ in call.service.permissions.granted
        ):
            body["accounts"] = dict(orders.runner.authorities.urls())
            body["roots"] = orders.runner.authorities.roots(root_of or None)
        entries = chain(
            ()
            if query.renew is False
            else self._renewed(call, query.app, merges=query.renew is None),
            () if query.renew else chain(self._supplied(call), self._files(call)),
        )
        return Reply(await _page(entries, query) | body)

    def _renewed(
        self, call: ApiRequest, only_app: str | None, *, merges: bool
    ) -> Iterator[_Entry | None]:
        """Yield None for each hidden certificate, so that the scan can pause between them.

        With `merges`, a name is left out if a supplied certificate's row already describes it.
        """
        if (orders := self._certificates()) is None:
            return
        view = orders.view
        if only_app is not None:
            names = view.names_of((only_app,))
        elif call.tenants is not None:
            state = self._context.state
            apps = (app for tenant in call.tenants for app in state.find(App, BY_TENANT, tenant))
            names = view.names_of(app.app_id for app in apps)
        else:
            names = view.names()
        for name in names:
            app_id = view.app_of(name)
            is_listed = (
                call.can_access(self._tenant_of(app_id))
                and self._covers(call, name, app_id)
                and not self._is_left_over(view, name)
                and not (merges and self._served_supplied(call, name))
            )
            describe = partial(self._order_json, call, view, name)
            yield _Entry(name, app_id, (), describe) if is_listed else None

    def _is_left_over(self, view: "CertificateStatus", name: str) -> bool:
        """Return whether an ordered certificate is only kept in case its hostname comes back."""
        return not (
            view.is_needed(name) or view.is_uploaded(name) or self._served.is_in_use([name])
        )

    def _served_supplied(self, call: ApiRequest, name: str) -> SuppliedCertificate | None:
        """Return the caller's supplied certificate of this name, unless another one is served."""
        record = self._context.state.get(supplied_key(name), SuppliedCertificate)
        if record is None or not self._may_supply(call, record.tenant):
            return None
        if "." not in name:
            return record
        for_name = replace(record.described, names=frozenset([name]))
        return None if self._served.is_shadowed(for_name, time.time()) else record

    def _supplied(self, call: ApiRequest) -> Iterator[_Entry]:
        state = self._context.state

        def describe(record: SuppliedCertificate, stored: Stored) -> dict[str, Any]:
            return self._records.json(state, stored) | self._observed(call, record)

        records = state.listed_records(SUPPLIED_CERTIFICATES.prefix, SuppliedCertificate)
        if call.tenants is not None:
            found = (state.find(SuppliedCertificate, BY_TENANT, name) for name in call.tenants)
            records = chain.from_iterable(found)
        for record in records:
            if self._may_supply(call, record.tenant) and (stored := state.stored(record.key)):
                app_id = self._visible_app(call, record.id)
                row = partial(describe, record, stored)
                yield _Entry(f"{record.id} ", app_id, record.hostnames, row)

    def _files(self, call: ApiRequest) -> Iterator[_Entry]:
        if not self._context.settings.listen.https or not self._may_supply(call, None):
            return

        def describe(file: Certificate) -> dict[str, Any]:
            return _resource(**listing.describe_file(self._served, file))

        served = self._context.data_plane.local.listeners.certificates
        for number, file in enumerate(() if served is None else served.from_files):
            position = f"{listing.name_of(file)} {number}"
            yield _Entry(position, None, file.names, partial(describe, file))

    def _order_json(
        self, call: ApiRequest, view: "CertificateStatus", name: str, asked: str = ""
    ) -> dict[str, Any]:
        fields = listing.describe_order(self._served, view, name, asked)
        return _resource(**(fields if call.can_access(None) else for_tenant(fields)))

    def _observed(self, call: ApiRequest, record: SuppliedCertificate) -> dict[str, Any]:
        """Return the fields of a supplied certificate that do not belong in the audit log."""
        app_id = self._visible_app(call, record.id)
        return listing.describe_supplied(self._served, record) | {"app_id": app_id}

    def _with_observed(self, call: ApiRequest, key: str, reply: Reply) -> Reply:
        record = self._context.state.get(key, SuppliedCertificate)
        if record is None or not isinstance(reply.body, dict):
            return reply
        return replace(reply, body=reply.body | self._observed(call, record))

    def _visible_app(self, call: ApiRequest, name: str) -> str | None:
        app_id = self._served.app_of(name) if "." in name else None
        return app_id if call.can_access(self._tenant_of(app_id)) else None

    def _may_supply(self, call: ApiRequest, tenant: str | None) -> bool:
        """Return whether the caller has access to a tenant's certificates without renewal."""
        is_trusted = call.can_access(None) or call.service.permissions.is_controller
        return is_trusted and call.can_access(tenant) and self._covers(call, "", app_id=None)

    @endpoint(
        "GET",
        "/api/v3/certificates/{hostname}",
        CertificateResource,
        versioned=True,
        scope=OperationScope.TENANTS,
        for_domains=True,
    )
    async def read_certificate(self, call: ApiRequest) -> Reply:
        """Get a certificate.

        For a hostname, this describes the certificate that visitors get. To read an upload that is
        not being served, list the certificates. A custom domain's certificate exists as soon as
        the domain is verified.
        """
        call.require_permission()
        hostname = _supplied_id(call)
        if (record := self._served_supplied(call, hostname)) is not None:
            reply = self._records.read(call, record.key, record.id)
            return self._with_observed(call, record.key, reply)
        hostname = hostname.lower()
        orders = self._certificates()
        name = None if orders is None else orders.view.find(hostname)
        if orders is None or name is None or self._is_left_over(orders.view, name):
            return Reply(self._without_order(call, hostname))
        app_id = orders.view.app_of(name)
        self._require_covered(call, name, app_id)
        if not call.can_access(self._tenant_of(app_id)):
            raise _unknown(hostname)
        return Reply(self._order_json(call, orders.view, name, hostname))

    def _without_order(self, call: ApiRequest, hostname: str) -> dict[str, Any]:
        """Describe the certificate of a hostname that has no order of its own. Raises ApiError."""
        chosen = self._served.find(hostname)
        holder = self._context.apps.holder(hostname)
        if chosen is not None and self._may_supply(call, None):
            is_listed = hostname in chosen.names and (is_supplied(chosen) or not chosen.record)
            if is_listed or self._served.is_in_use([hostname]):
                app_id = self._served.app_of(hostname)
                return _resource(**listing.describe_hostname(hostname, chosen, app_id))
        elif chosen is not None and holder and call.can_access(self._tenant_of(holder)):
            self._require_covered(call, hostname, holder)
            return _resource(**for_tenant(listing.describe_hostname(hostname, chosen, holder)))
        self._orders(call)
        self._require_covered(call, hostname, holder)
        raise _unknown(hostname)

    def _covers(self, call: ApiRequest, name: str, app_id: str | None) -> bool:
        """Return whether a token that is limited to apps or to domains covers a certificate."""
        permissions = call.service.permissions
        general = Permission.READ if call.request.method in ("GET", "HEAD") else Permission.WRITE
        is_domain = app_id is not None and get_claim(self._context.state, name, app_id) is not None
        return permissions.covers_app(app_id) and (general in permissions.granted or is_domain)

    def _require_covered(self, call: ApiRequest, name: str, app_id: str | None) -> None:
        if not self._covers(call, name, app_id):
            raise forbidden(f"{name} is not a verified domain of an app that your token covers")

    def _tenant_of(self, app_id: str | None) -> str | None:
        return None if app_id is None else self._context.apps.tenant(app_id)

    def _authorize_write(self, call: ApiRequest, name: str) -> str | None:
        """Return the app that holds a hostname. Raises ApiError if a tenant may not change it."""
        state, settings = self._context.state, self._context.settings
        reserved = Reserved.of(settings.base_domains, settings.hostnames)
        app_id = app_of_custom_name(state, reserved, name)
        self._require_covered(call, name, app_id)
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
        orders = self._orders(call)
        app_id = self._authorize_write(call, name)
        is_platform = call.can_access(None)
        if query.retry_only:
            if orders.view.find(name) != name:
                raise _not_renewable(self._served, name)
            await orders.runner.recheck(name, by_operator=is_platform)
            await self._audit_change(call, "certificate.renew", name, app_id=app_id)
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
        await self._audit_change(call, "certificate.renew", name, app_id=app_id)
        if "renew" in listing.describe_order(self._served, orders.view, name)["actions"]:
            return Reply(None, 204)
        message = f"visitors keep getting the upload or file for {name} until it is removed"
        warning = Effect(supplied_key(name), "ineffective", message)
        return Reply(None, 204, headers={WARNINGS_HEADER: json.dumps([warning.as_json()])})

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
        only for the hostname in the path.

        The response has a warning if browsers may reject the certificate. If that would affect
        visitors who accept the current certificate, the upload needs `force`.

        With `renew: false`, no CA is needed, and the certificate stays until you delete it. This
        requires a platform or controller token. Preconditions and `wait` apply only in this case.
        """
        # Imported lazily, because the X.509 libraries use memory that most gateways do not need.
        from smartgw.features.certificates.data.trust import load_roots

        call.require_permission()
        await load_roots()
        return await (self._upload(call, body) if body.renew else self._supply(call, body))

    async def _upload(self, call: ApiRequest, body: CertificateWrite) -> Reply:
        # Imported lazily, because the X.509 libraries use memory that most gateways do not need.
        from smartgw.features.certificates.supplied.checks import check_loadable
        from smartgw_certs.checks import REJECTION_HINTS, CertificateRefused, load_upload

        if body.listener or body.labels or body.tenant or call.conditions:
            message = "must be false to use listener, labels, tenant or preconditions"
            raise BadBody(("/renew", message))
        for field, limit in (("certificate", _MAX_CHAIN_CHARS), ("key", _MAX_KEY_CHARS)):
            if len(getattr(body, field)) > limit:
                raise BadBody((f"/{field}", f"must have at most {limit} characters"))
        name = parameter(canonical_hostname, call.path["hostname"], "hostname")
        orders = self._orders(call)
        app_id = self._authorize_write(call, name)
        hostnames = orders.view.describe(name)["hostnames"]
        if body.hostnames and body.hostnames != hostnames:
            raise BadBody(("/renew", "must be false to choose the hostnames"))
        uploader = None if call.can_access(None) else self._tenant_of(app_id)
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
        await self._audit_change(
            call,
            action="certificate.replace",
            name=name,
            app_id=app_id,
            before=_audit_summary(before),
            after=_audit_summary(after),
        )
        if warning:
            key = supplied_key(name) if app_id is None else app_key(app_id)
            warn(self._context.state, Effect(key, "notice", warning))
        return Reply(self._order_json(call, orders.view, name))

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
        from smartgw.features.certificates.uploads import review_upload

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
        # Imported lazily, because most gateways have no supplied certificates.
        from smartgw.features.certificates.supplied.checks import check_certificate

        if not self._may_supply(call, body.tenant):
            raise forbidden(
                "an upload without renewal needs a platform token, or the tenant's controller"
            )
        name = _supplied_id(call)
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
            self._records.check_conditions(call, self._context.state.stored(key))
            warning = self._review_supplied(call, record)
            return record

        reply = await self._records.change(call, key, make, {"certificate": name})
        if warning:
            warn(self._context.state, Effect(key, "notice", warning))
        return self._with_observed(call, key, reply)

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
        name = _supplied_id(call)
        try:
            return await self._records.delete(call, supplied_key(name), {"certificate": name})
        except ApiError as error:
            if error.status != 404 or "." not in name:
                raise
        return await self._delete_upload(call, name)

    async def _delete_upload(self, call: ApiRequest, name: str) -> Reply:
        orders = self._certificates()
        deleted = None
        if orders is not None and self._may_supply(call, None) and not call.conditions:
            try:
                deleted = await orders.runner.delete_upload(name)
            except Conflict:
                raise conflict_error() from None
        if deleted is None:
            raise ApiError(
                404,
                "unknown_certificate",
                f"{name} has no upload that can be deleted; replace a certificate that is in use "
                f"with `smartgw certs renew {shlex.quote(name)}`, or remove a file from "
                f"certs.files",
            )
        await self._audit_change(call, "certificate.delete", name, before=_audit_summary(deleted))
        return Reply(None, 204)

    @endpoint(
        "PUT",
        "/api/v3/certificates/{hostname}/dns-provider",
        ResponseSpec(204, "The provider was stored."),
        ResponseSpec(400, "The provider or its credentials are invalid."),
        ResponseSpec(404, "The hostname is not a base domain."),
        stateless=True,
        permission=Permission.ADMIN,
    )
    async def set_dns_provider(self, call: ApiRequest, body: DnsProviderWrite) -> Reply:
        """Set a base domain's DNS provider.

        The gateway logs in to the provider first. The gateways then use the provider's API to
        obtain the domain's wildcard certificate. The credentials cannot be read back.
        """
        return await self._store_provider(call, DnsProvider(body.provider, body.credentials))

    @endpoint(
        "DELETE",
        "/api/v3/certificates/{hostname}/dns-provider",
        ResponseSpec(204, "The domain has no provider."),
        ResponseSpec(404, "The hostname is not a base domain."),
        stateless=True,
        permission=Permission.ADMIN,
    )
    async def delete_dns_provider(self, call: ApiRequest) -> Reply:
        """Remove a base domain's DNS provider.

        The current wildcard certificate is served until it expires.
        """
        return await self._store_provider(call, None)

    async def _store_provider(self, call: ApiRequest, provider: DnsProvider | None) -> Reply:
        domain = call.path["hostname"].lower()
        bases = self._context.settings.base_domains
        if domain not in bases:
            message = f"{domain} is not a base domain; choose from: {', '.join(bases)}"
            raise ApiError(404, "unknown_certificate", message)
        try:
            await self._orders(call).set_dns_provider(domain, provider)
        except ProviderFailed as error:
            raise ApiError(400, "bad_dns_provider", str(error)) from None
        except Conflict:
            raise state_conflict(
                f"another provider for {domain} was stored concurrently; retry the request"
            ) from None
        after = None if provider is None else {"provider": provider.name}
        await self._audit_change(call, "certificate.dns_provider", domain, after=after)
        return Reply(None, 204)

    async def _audit_change(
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
        owners = ChangeOwners({self._tenant_of(app_id)}, set() if app_id is None else {app_id})
        await self._context.audit.record(call, action, subject, before, after, owners=owners)


def _unknown(name: str) -> ApiError:
    return ApiError(404, "unknown_certificate", f"there is no certificate for {name}")


def _not_renewable(served: ServedCertificates, name: str) -> ApiError:
    """Return the error for a name whose certificate the gateways do not order."""
    if (certificate := served.find(name)) is None:
        return _unknown(name)
    stored_as = listing.name_of(certificate)
    if source_of(certificate) == "ordered" and stored_as != name:
        why = f"it is covered by the certificate {stored_as}; renew that one instead"
    elif served.app_of(name) is None:
        why = "no app serves it yet; if it is a custom domain, verify it first"
    else:
        why = "the gateways order none for it; replace the upload or the file instead"
    message = f"the certificate for {name} cannot be renewed, because {why}"
    return ApiError(409, "not_renewable", message)


def _supplied_id(call: ApiRequest) -> str:
    """Return the name in a call's path, in canonical form if it is a hostname."""
    try:
        return canonical_hostname(call.path["hostname"])
    except ValueError:
        return call.path["hostname"]


async def _page(entries: Iterable[_Entry | None], query: CertificatesQuery) -> dict[str, Any]:
    """Return the fields of `CertificateList` that depend on the filters and the cursor."""
    search = Search.of(query.match)
    after = bytes.fromhex(query.cursor).decode(errors="replace")

    def matches(entry: _Entry | None) -> bool:
        if entry is None or query.app not in (None, entry.app_id):
            return False
        names = (entry.position.partition(" ")[0], entry.app_id or "", *entry.hostnames)
        return search.matches(*names)

    def position(entry: _Entry | None) -> str | None:
        # Earlier pages are counted, and sort last.
        return entry.position if entry and entry.position > after else None

    limit = query.limit or sys.maxsize
    first, found, _ = await top_rows(entries, position, limit + 1, matches)
    rows = [entry for entry in first if entry and position(entry)]
    certificates = []
    for number, entry in enumerate(rows[:limit]):
        certificates.append(entry.describe())
        if number % _BATCH_SIZE == 0:
            await asyncio.sleep(0)
    cursor = rows[limit - 1].position.encode().hex() if len(rows) > limit else None
    return {"certificates": certificates, "found": found, "next_cursor": cursor}


def _resource(**fields: Any) -> dict[str, Any]:
    """Return a `CertificateResource`, given the fields that apply, with times in Unix seconds."""
    resource = dict.fromkeys(CertificateResource.model_fields) | {
        "labels": {},
        "failures": 0,
        "actions": [],
    }
    times = ("not_after", "next_order_at", "since")
    return resource | fields | {name: rfc3339(fields[name]) for name in times if fields.get(name)}


def _supplied_json(_: ConfigState, record: SuppliedCertificate) -> dict[str, Any]:
    return _resource(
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


def _audit_summary(record: "CertificateRecord | None") -> dict[str, object] | None:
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
