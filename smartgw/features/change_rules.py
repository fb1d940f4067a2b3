"""The table of the steps that every change to the shared state goes through."""

import time
from functools import partial

from smartgw.control.context import Context
from smartgw.features.apps.catalog_checks import check_catalogs
from smartgw.features.apps.feature import AppsFeature
from smartgw.features.apps.loading import check_loadable
from smartgw.features.apps.placement import check_placement
from smartgw.features.apps.policies import check_controller_apps, check_policies
from smartgw.features.apps.restrictions import note_revocation
from smartgw.features.changes.api.settings import check_settings
from smartgw.features.changes.managers import Inventories
from smartgw.features.credentials.keys.budget_groups import check_budget_groups
from smartgw.features.credentials.tokens.kinds import check_app_limit, check_author_token
from smartgw.features.domains.base_change import warn_about_removed_bases
from smartgw.features.domains.serving import check_redirects
from smartgw.features.expiry.decision import check_expiry
from smartgw.features.gateways.listeners.checks import check_owners
from smartgw.features.gateways.service import check_installation_names
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.hosts.former_hosts import (
    check_newer_grants,
    check_resumed_hosts,
    warn_about_grants,
)
from smartgw.features.rollouts.settings import RolloutsConfig
from smartgw.features.rollouts.writes import check_pins, check_required, pending_changes
from smartgw.features.sign_in.feature import check_provider
from smartgw.features.tenants.checks import SelfService, check_tenant_suspension
from smartgw.features.tenants.deletion import check_tenant_deletion, check_tenant_reuse
from smartgw.features.tenants.entitlements import Entitlements
from smartgw.features.tenants.feature import TenantsFeature, record_affected_tenants
from smartgw.settings.keys import load_encryptor
from smartgw.state.interface import ChangeRules, for_any_intent


def change_rules(
    context: Context, apps: AppsFeature, hosts: HostsFeature, tenants: TenantsFeature
) -> ChangeRules:
    """Return a gateway's rules. A lambda reads what can change while the gateway runs."""
    return ChangeRules(
        # Rules that are too large are refused before they are parsed.
        preparations=(tenants.ledger_preparation, tenants.memory_preparation, apps.preparation),
        prerequisites=(Inventories().disown, hosts.registrar.invited_apps),
        checks=(
            # May the author do this? These come first, so that no other refusal reveals anything.
            check_author_token,
            check_app_limit,
            check_tenant_suspension,
            SelfService(hosts.is_hosted, context.applier.has_file).check,
            Entitlements(pending_changes, tenants.ledger).check,
            for_any_intent(check_tenant_deletion),
            for_any_intent(check_tenant_reuse),
            tenants.memory.check,
            # Can the other gateways take it?
            context.acks.check_change,
            # Does everything still work afterward?
            for_any_intent(check_redirects),
            partial(check_settings, context.resolver),
            lambda state, change, intent: check_owners(
                state, change, intent, context.settings.base_domains
            ),
            for_any_intent(check_installation_names),
            check_controller_apps,
            lambda state, change, intent: check_placement(context.view, state, change, intent),
            lambda state, change, _: check_policies(state, change, time.time()),
            for_any_intent(partial(check_loadable, lambda: load_encryptor(context.settings))),
            lambda state, change, intent: check_catalogs(
                context.data_plane.local.pools.dialer.allowed, state, change, intent
            ),
            check_newer_grants,
            lambda state, change, intent: check_resumed_hosts(state, change, intent, time.time()),
            check_pins,
            lambda state, change, intent: check_required(
                state, change, intent, context.settings.section(RolloutsConfig).require_rollout
            ),
            for_any_intent(check_provider),
            for_any_intent(check_budget_groups),
            lambda state, change, intent: check_expiry(state, change, intent, time.time()),
            # What does the author have to know? These refuse nothing.
            record_affected_tenants,
            note_revocation,
            warn_about_grants,
            partial(warn_about_removed_bases, is_member=context.is_member),
        ),
    )
