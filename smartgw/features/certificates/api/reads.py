"""The API operations that list and describe certificates."""

import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

from smartgw.base import slices
from smartgw.base.hostnames import canonical_pattern
from smartgw.base.pasted import Search
from smartgw.base.permissions import Permission
from smartgw.control.api.operations import ApiRequest, Endpoints, OperationScope, Reply, endpoint
from smartgw.control.api.responses import parameter, unavailable
from smartgw.control.context import Context
from smartgw.features.apps.records import App
from smartgw.features.certificates import listing
from smartgw.features.certificates.api.access import (
    CertificateAccess,
    for_tenant,
    name_in_path,
    unknown_certificate,
)
from smartgw.features.certificates.api.models import (
    CertificateList,
    CertificateResource,
    CertificatesQuery,
    certificate_resource,
)
from smartgw.features.certificates.served import ServedCertificates, is_supplied
from smartgw.features.certificates.summaries import OrderSummaries, Summary
from smartgw.features.certificates.supplied.records import (
    SUPPLIED_CERTIFICATES,
    SuppliedCertificate,
    supplied_key,
)
from smartgw.state.config_state import Stored
from smartgw.state.lookups import BY_TENANT
from smartgw_certs.selection import Certificate
lazy from smartgw.features.certificates.acme.status import CertificateStatus

_LATEST: Final = 10**12 - 1
"""In Unix seconds, later than any certificate can expire."""


class _Entry(NamedTuple):
    """A row of the list. `position` is unique, even if several sources have the same name."""

    position: str
    app_id: str | None
    hostnames: Collection[str]
    describe: Callable[[], dict[str, Any]]
    summary: Callable[[], Summary]


class CertificateReads(Endpoints, tag="certificates"):
    """Describes ordered, uploaded and file certificates."""

    def __init__(
        self,
        context: Context,
        served: ServedCertificates,
        access: CertificateAccess,
        summaries: OrderSummaries,
    ) -> None:
        self._context = context
        self._served = served
        self._access = access
        self._summaries = summaries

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
        root_of = query.root_of and parameter(canonical_pattern, query.root_of, "root_of")
        orders = self._access.service()
        body = {
            "complete": orders is None or query.renew is False or orders.scheduler.knows_all,
            "automatic": orders is not None,
            "accounts": {},
            "roots": {},
            "roots_pending": False,
            "age_seconds": round(age or 0.0, 3),
        }
        if (
            orders is not None
            and call.can_access(None)
            and Permission.READ in call.service.permissions.granted
        ):
            body["accounts"] = dict(orders.runner.authorities.urls())
            body["roots"] = orders.runner.authorities.roots(root_of or None)
            body["roots_pending"] = orders.runner.authorities.awaits_root(root_of or None)
        entries = chain(
            ()
            if query.renew is False
            else self._renewed(call, query.app, merges=query.renew is None),
            () if query.renew else chain(self._supplied(call), self._files(call)),
        )
        return Reply(await _page(entries, query, self._access.tenant_of) | body)

    def _renewed(
        self, call: ApiRequest, only_app: str | None, *, merges: bool
    ) -> Iterator[_Entry | None]:
        """Yield None for each hidden certificate, so that the scan can pause between them.

        With `merges`, a name is left out if a supplied certificate's row already describes it.
        """
        if (orders := self._access.service()) is None:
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
        sees_all = call.can_access(None) and self._access.covers(call, "", app_id=None)
        has_supplied = merges and bool(self._context.state.listed(SUPPLIED_CERTIFICATES.prefix))

        def is_visible(name: str, app_id: str | None) -> bool:
            is_own = call.can_access(self._access.tenant_of(app_id))
            return is_own and self._access.covers(call, name, app_id)

        describe = partial(self._access.order_json, call, view)
        for name in names:
            app_id = view.app_of(name)
            is_listed = (
                (sees_all or is_visible(name, app_id))
                and not self._is_left_over(view, name)
                and not (has_supplied and self._served_supplied(call, name))
            )
            summary = partial(self._summaries.get, view, name)
            yield _Entry(name, app_id, (), partial(describe, name), summary) if is_listed else None

    def _is_left_over(self, view: CertificateStatus, name: str) -> bool:
        """Return whether an ordered certificate is only kept in case its hostname comes back."""
        return not (
            view.is_needed(name) or view.is_uploaded(name) or self._served.is_in_use([name])
        )

    def _served_supplied(self, call: ApiRequest, name: str) -> SuppliedCertificate | None:
        """Return the caller's supplied certificate of this name, unless another one is served."""
        record = self._context.state.get(supplied_key(name), SuppliedCertificate)
        if record is None or not self._access.may_supply(call, record.tenant):
            return None
        if "." not in name:
            return record
        for_name = replace(record.described, names=frozenset([name]))
        return None if self._served.is_shadowed(for_name, time.time()) else record

    def _supplied(self, call: ApiRequest) -> Iterator[_Entry]:
        state = self._context.state

        def describe(record: SuppliedCertificate, stored: Stored) -> dict[str, Any]:
            return self._access.records.json(state, stored) | self._access.observed(call, record)

        def summary(record: SuppliedCertificate) -> Summary:
            fields = listing.describe_supplied(self._served, record)
            return Summary(fields["state"], record.not_after)

        records = state.listed_records(SUPPLIED_CERTIFICATES.prefix, SuppliedCertificate)
        if call.tenants is not None:
            found = (state.find(SuppliedCertificate, BY_TENANT, name) for name in call.tenants)
            records = chain.from_iterable(found)
        for record in records:
            if self._access.may_supply(call, record.tenant) and (
                stored := state.stored(record.key)
            ):
                app_id = self._access.visible_app(call, record.id)
                row = partial(describe, record, stored)
                yield _Entry(
                    f"{record.id} ", app_id, record.hostnames, row, partial(summary, record)
                )

    def _files(self, call: ApiRequest) -> Iterator[_Entry]:
        if not self._context.settings.listen.https or not self._access.may_supply(call, None):
            return

        def describe(file: Certificate) -> dict[str, Any]:
            return certificate_resource(**listing.describe_file(self._served, file))

        def summary(file: Certificate) -> Summary:
            return Summary(describe(file)["state"], file.not_after)

        served = self._context.data_plane.local.listeners.certificates
        for number, file in enumerate(() if served is None else served.from_files):
            position = f"{listing.name_of(file)} {number}"
            yield _Entry(
                position, None, file.names, partial(describe, file), partial(summary, file)
            )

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
        hostname = name_in_path(call)
        if (record := self._served_supplied(call, hostname)) is not None:
            reply = self._access.records.read(call, record.key, record.id)
            return self._access.with_observed(call, record.key, reply)
        hostname = hostname.lower()
        orders = self._access.service()
        name = None if orders is None else orders.view.find(hostname)
        if orders is None or name is None or self._is_left_over(orders.view, name):
            return Reply(self._without_order(call, hostname))
        app_id = orders.view.app_of(name)
        self._access.require_covered(call, name, app_id)
        if not call.can_access(self._access.tenant_of(app_id)):
            raise unknown_certificate(hostname)
        return Reply(self._access.order_json(call, orders.view, name, hostname))

    def _without_order(self, call: ApiRequest, hostname: str) -> dict[str, Any]:
        """Describe the certificate of a hostname that has no order of its own. Raises ApiError."""
        chosen = self._served.find(hostname)
        holder = self._context.apps.holder(hostname)
        if chosen is not None and self._access.may_supply(call, None):
            is_listed = hostname in chosen.names and (is_supplied(chosen) or not chosen.record)
            if is_listed or self._served.is_in_use([hostname]):
                app_id = self._served.app_of(hostname)
                return certificate_resource(**listing.describe_hostname(hostname, chosen, app_id))
        elif chosen is not None and holder and call.can_access(self._access.tenant_of(holder)):
            self._access.require_covered(call, hostname, holder)
            return certificate_resource(
                **for_tenant(listing.describe_hostname(hostname, chosen, holder))
            )
        self._access.orders(call)
        self._access.require_covered(call, hostname, holder)
        raise unknown_certificate(hostname)


async def _page(
    entries: Iterable[_Entry | None],
    query: CertificatesQuery,
    tenant_of: Callable[[str | None], str | None],
) -> dict[str, Any]:
    """Return the fields of `CertificateList` that depend on the filters and the cursor."""
    search = Search.of(query.match)
    after = bytes.fromhex(query.cursor).decode(errors="replace")

    def matches(entry: _Entry) -> bool:
        if query.app not in (None, entry.app_id):
            return False
        if search.text:
            owners = filter(None, (entry.app_id, tenant_of(entry.app_id)))
            if not search.matches(entry.position.partition(" ")[0], *owners, *entry.hostnames):
                return False
        return query.state is None or entry.summary().state == query.state

    limit = query.limit or sys.maxsize
    found = {
        _place(entry, query.sort): entry
        async for entry in slices.sliced(entries)
        if entry and matches(entry)
    }
    places = sorted(place for place in found if place > after)
    certificates = [found[place].describe() async for place in slices.sliced(places[:limit])]
    cursor = places[limit - 1].encode().hex() if len(places) > limit else None
    return {"certificates": certificates, "found": len(found), "next_cursor": cursor}


def _place(entry: _Entry, sort: str) -> str:
    """Return a unique text that sorts like the entry. A missing certificate has expired first."""
    if not sort:
        return entry.position
    seconds = int(entry.summary().not_after)
    return f"{_LATEST - seconds if sort.startswith('-') else seconds:012} {entry.position}"
