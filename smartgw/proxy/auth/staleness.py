"""Decides which requests a gateway refuses while its copy of the shared state is stale.

`control/staleness.py` decides when that is.
"""

from smartgw.routing.clusters.recent_changes import MissedChanges
from smartgw.routing.rules.document import AppUpstream
from smartgw.routing.rules.routed import Routed
from smartgw.routing.snapshot import VirtualHost


def needs_current_state(
    missed: MissedChanges, vhost: VirtualHost, routed: Routed | None, target: bytes
) -> bool:
    """Return whether a request needs a credential, or is for an app that has been restricted since.

    Everything else was public when the gateway last heard, and stays so. Otherwise, the loss of
    NATS would end all traffic.
    """
    if not vhost.app_id:
        return False  # the gateway's API must still admit the operator, so it decides for itself
    access = vhost.config.access
    if access is not None and access.closed:
        return True
    if any(missed.restricts(app_id) for app_id in _reachable_apps(vhost, routed)):
        return True
    return routed is not None and any(
        plugin.needs_credential and not plugin.is_exempt(target) for plugin in routed.plugins
    )


def _reachable_apps(vhost: VirtualHost, routed: Routed | None) -> list[str]:
    """Return the app that a request is for, and those of its route or its deployment."""
    apps = [vhost.app_id]
    if routed is not None and routed.deployed is not None and routed.deployed.provider is None:
        apps.append(routed.deployed.app_id)
    rules = vhost.config.rules
    if rules is not None and routed is not None and routed.found is not None:
        upstreams = [rules.upstreams.get(name) for name, _ in routed.found.route.to]
        apps += [to.app_id for to in upstreams if isinstance(to, AppUpstream)]
    return apps
