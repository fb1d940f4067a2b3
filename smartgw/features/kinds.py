"""Lists the kinds of records that the features keep in the shared state.

The list is separate from `app.FEATURES`, because commands such as `smartgw backup` need only the
kinds, and importing the features too would double the time that they take to start.
"""

from collections.abc import Sequence
from typing import Any

from smartgw.features.apps import kinds as apps
from smartgw.features.apps import labeled_hostnames
from smartgw.features.certificates.supplied.records import SUPPLIED_CERTIFICATES
from smartgw.features.changes.managers import INVENTORY_KIND
from smartgw.features.credentials.keys import records as keys
from smartgw.features.credentials.keys.budget_groups import GROUPS
from smartgw.features.credentials.tokens.kinds import TOKENS_KIND
from smartgw.features.dns import records as dns
from smartgw.features.domains import records as domains
from smartgw.features.domains.shared_target import SHARED_TARGET_KIND
from smartgw.features.gateways import records as gateways
from smartgw.features.gateways.listeners.records import BINDINGS
from smartgw.features.hosts import kinds as hosts
from smartgw.features.rollouts import records as rollouts
from smartgw.features.sign_in.links.records import LINK_KIND
from smartgw.features.sign_in.records import SIGN_OUTS_KIND
from smartgw.features.tenants import records as tenants
from smartgw.features.webhooks.records import WEBHOOKS
from smartgw.state.kinds import Kind, register_kinds
from smartgw.state.settings import SETTINGS_KIND

KINDS: Sequence[Kind[Any]] = (
    *keys.KINDS,
    GROUPS,
    TOKENS_KIND,
    *apps.KINDS,
    *hosts.KINDS,
    labeled_hostnames.KIND,
    *dns.KINDS,
    *domains.KINDS,
    SHARED_TARGET_KIND,
    *tenants.KINDS,
    SUPPLIED_CERTIFICATES,
    BINDINGS,
    *rollouts.KINDS,
    SETTINGS_KIND,
    INVENTORY_KIND,
    *gateways.KINDS,
    WEBHOOKS,
    SIGN_OUTS_KIND,
    LINK_KIND,
)


def load_kinds() -> None:
    """Register the record kinds of all features. Call it before reading or writing any record."""
    register_kinds(KINDS)
