"""Resolves the app for requests arriving via the operator's edge proxy (contract 15.16)."""

from typing import Final

from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.transport.headers import with_lines
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.http.syntax import name_as_read

_PREFIX: Final = b"/proxy/"
_TENANT: Final = b"x-tenant-id"
_APP: Final = b"x-gateway-id"


def scoped(
    request: RequestHead, named: VirtualHost | None, snapshot: Snapshot
) -> tuple[VirtualHost, RequestHead] | None:
    """Return the virtual host and the request without the edge prefix and headers.

    `hostname_vhost` is the virtual host that matches the hostname. Returns None if no app matches.
    """
    if not request.target.startswith(_PREFIX):
        return None
    told: dict[bytes, list[str]] = {_TENANT: [], _APP: []}
    lines = []
    for line in request.lines:
        name, _, value = line.partition(b":")
        values = told.get(name_as_read(name))
        if values is None:
            lines.append(line)
        else:
            values.append(value.strip(b" \t").decode(errors="surrogateescape"))
    if len(told[_TENANT]) > 1 or len(told[_APP]) > 1:
        return None
    tenant, app_id = (next(iter(values), "") for values in told.values())
    vhost = _find(tenant, app_id, named, snapshot)
    if vhost is None:
        return None
    request = with_lines(request, lines)
    request.target = request.target[len(_PREFIX) - 1 :]
    return vhost, request


def _find(
    tenant: str, app_id: str, named: VirtualHost | None, snapshot: Snapshot
) -> VirtualHost | None:
    if not tenant:
        if named is None or not app_id:
            return named
        tenant = named.tenant
    elif not app_id:
        if named is not None and named.tenant == tenant:
            return named
        app_id = snapshot.tenants.get(tenant) or ""
    vhost = snapshot.public_app(app_id)
    return vhost if vhost is not None and vhost.tenant == tenant else None
