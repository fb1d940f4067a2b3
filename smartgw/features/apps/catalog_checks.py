"""Rejects writes that leave a catalog unable to use one of its deployments."""

from collections.abc import Callable, Iterable, Iterator
from ipaddress import ip_address, ip_network
from typing import Final

from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.secrets import secret_key
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import (
    SENDERS,
    TENANT_CONFIGS,
    bypasses_policy,
    get_app,
    get_rules,
)
from smartgw.features.apps.records import App, app_of_key, app_of_rules_key
from smartgw.routing.rules.document import (
    HOSTS,
    AppUpstream,
    HostSubset,
    Upstream,
    UpstreamUrl,
    UrlUpstream,
)
from smartgw.routing.rules.egress import Networks
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent
from smartgw_hosts.protocol.addresses import AddressRefused
from smartgw_hosts.shell import shell

type AddressFilter = Callable[[UpstreamUrl, Iterable[str], Networks | None], object]
"""Raises AddressRefused if a URL may use none of these addresses. See `Dialer.allowed`."""

_UNUSABLE: Final = "unusable_catalog"
_ELSEWHERE: Final = frozenset((UrlUpstream, AppUpstream))
"""The kinds of upstream that send requests somewhere other than the app's own hosts."""


def check_catalogs(
    allowed: AddressFilter, state: ConfigState, change: StateChange, intent: Intent
) -> None:
    """Raise ChangeRefused if a change to a catalog, or to an app that it deploys, breaks it.

    Existing faults are tolerated, so that they never block a suspension or a partial repair.
    """
    if intent.author is None:
        return  # a container's label must be able to protect its app, even from a catalog
    catalogs = _affected_catalogs(state, change)
    if not catalogs:
        return
    after, _ = state.with_change(change)
    for app_id in sorted(catalogs):
        old = get_app(state, app_id)
        if (new := get_app(after, app_id)) is None:
            continue
        known = set(() if old is None else _faults(allowed, state, old))
        for reason, message in sorted(set(_faults(allowed, after, new)) - known):
            if intent.permissions.can_access(new.effective_tenant):
                raise ChangeRefused(reason, f"catalog {app_id}: {message}")
            raise ChangeRefused(
                reason, "this would break another tenant's catalog; ask the operator"
            )


def _affected_catalogs(state: ConfigState, change: StateChange) -> set[str]:
    catalogs: set[str] = set()
    for key, record in change.items():
        if app_id := app_of_key(key) or app_of_rules_key(key):
            app = record if isinstance(record, App) else get_app(state, app_id)
            if app is not None and app.deployments:
                catalogs.add(app_id)
            catalogs.update(filter(None, map(app_of_key, state.index(SENDERS).get(app_id) or ())))
    return catalogs


def _faults(allowed: AddressFilter, state: ConfigState, catalog: App) -> Iterator[tuple[str, str]]:
    """Yield an error reason and a message for each part of a catalog that cannot work."""
    tenant = catalog.effective_tenant
    deployments = catalog.deployments
    if deployments and _upstream_kinds(state, catalog.app_id) & _ELSEWHERE:
        yield _UNUSABLE, "its routes cannot lead to a URL or another app; add a deployment instead"
    for model, deployment in deployments:
        secret = None if deployment.provider is None else deployment.provider.secret
        if secret is not None and state.record(secret_key(tenant, secret)) is None:
            # The name is omitted, because the user may have entered the key itself.
            message = (
                f'the secret of deployment "{deployment.deployment_id}" of model "{model}" '
                f"does not exist; run: {shell(t'smartgw secrets create NAME --tenant {tenant}')}"
            )
            yield "unknown_secret", message
        for url in () if deployment.provider is None else deployment.provider.upstream.urls:
            if refusal := _address_refusal(allowed, state, tenant, url):
                message = (
                    f'deployment "{deployment.deployment_id}" of model "{model}" is unreachable, '
                    f"because {refusal}; use a public https URL, or connect the server with "
                    "`smartgw host` and deploy its app"
                )
                yield _UNUSABLE, message
    for app_id in {deployment.app_id for _, deployment in deployments} - {"", catalog.app_id}:
        # An app without a record is fine, because its first host will register it.
        if (app := get_app(state, app_id)) and (fault := _app_fault(state, catalog, app)):
            yield _UNUSABLE, f"app {app_id} cannot serve a deployment if {fault}"


def _address_refusal(
    allowed: AddressFilter, state: ConfigState, tenant: str, url: UpstreamUrl
) -> str | None:
    """Return why the gateway would refuse to dial a URL, if that is known without DNS."""
    try:
        address = ip_address("127.0.0.1" if url.host == "localhost" else url.host)
    except ValueError:
        return None
    config = state.index(TENANT_CONFIGS).get(tenant)
    granted = () if config is None else tuple(map(ip_network, config.networks))
    try:
        allowed(url, [str(address)], None if tenant == DEFAULT_TENANT else granted)
    except AddressRefused as refusal:
        return str(refusal)
    return None


def _app_fault(state: ConfigState, catalog: App, app: App) -> str | None:
    if bypasses_policy(catalog, app):
        return "it has a policy that the catalog lacks; give the catalog the same policy first"
    if app.deployments and all(entry.app_id != app.app_id for _, entry in app.deployments):
        return "it is a catalog; deploy the apps or URLs behind it instead"
    kinds = _upstream_kinds(state, app.app_id)
    if kinds & _ELSEWHERE and HostSubset not in kinds:
        return "its routes bypass its hosts; deploy the URL or app that they lead to instead"
    return None


def _upstream_kinds(state: ConfigState, app_id: str) -> set[type[Upstream]]:
    """Return the kinds of upstream that an app's routes use."""
    rules = readable_rules(get_rules(state, app_id))
    upstreams = {HOSTS: HostSubset(), **dict(rules.upstreams)}
    return {type(upstreams[name]) for route in rules.routes for name, _ in route.to}
