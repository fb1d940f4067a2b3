"""Resolves the app for requests arriving via the operator's edge proxy."""

from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.routing.snapshot import Snapshot, VirtualHost
from smartgw.transport.headers import with_lines
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.http.syntax import normalize_header_name

_PREFIX: Final = b"/proxy/"
_TENANT_HEADER: Final = b"x-tenant-id"
_APP_HEADER: Final = b"x-gateway-id"


def resolve_edge_request(
    request: RequestHead, hostname_vhost: VirtualHost | None, snapshot: Snapshot
) -> tuple[VirtualHost, RequestHead] | None:
    """Return the virtual host and the request without the edge prefix and headers.

    `hostname_vhost` is the virtual host that matches the hostname. Returns None if no app matches.
    """
    if not request.target.startswith(_PREFIX):
        return None
    scope_headers: dict[bytes, list[str]] = {_TENANT_HEADER: [], _APP_HEADER: []}
    lines = []
    for line in request.lines:
        name, _, value = line.partition(b":")
        values = scope_headers.get(normalize_header_name(name))
        if values is None:
            lines.append(line)
        else:
            values.append(value.strip(b" \t").decode(errors="surrogateescape"))
    if len(scope_headers[_TENANT_HEADER]) > 1 or len(scope_headers[_APP_HEADER]) > 1:
        return None
    tenant, app_id = (next(iter(values), "") for values in scope_headers.values())
    vhost = _find_vhost(tenant, app_id, hostname_vhost, snapshot)
    if vhost is None:
        return None
    request = with_lines(request, lines)
    request.target = request.target[len(_PREFIX) - 1 :]
    return vhost, request


def _find_vhost(
    tenant: str, app_id: str, hostname_vhost: VirtualHost | None, snapshot: Snapshot
) -> VirtualHost | None:
    if not tenant:
        if hostname_vhost is None or not app_id:
            return hostname_vhost
        tenant = _tenant_of(hostname_vhost)
    elif not app_id:
        if hostname_vhost is not None and _tenant_of(hostname_vhost) == tenant:
            return hostname_vhost
        app_id = snapshot.tenants.get(tenant) or ""
    vhost = snapshot.public_app(app_id)
    return vhost if vhost is not None and _tenant_of(vhost) == tenant else None


def _tenant_of(vhost: VirtualHost) -> str:
    return vhost.tenant or DEFAULT_TENANT
