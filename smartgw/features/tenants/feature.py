"""Connects the tenants feature to the gateway."""

from collections.abc import Callable, Iterable

from smartgw.control.api.operations import Bound
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.hosts.feature import HostsFeature
from smartgw.features.tenants.admission import TenantAdmission
from smartgw.features.tenants.api.secrets import SecretsApi
from smartgw.features.tenants.api.tenants import TenantsApi
from smartgw.features.tenants.checks import tenant_checks
from smartgw.features.tenants.entitlements import PendingChanges
from smartgw.features.tenants.records import KINDS
from smartgw.state.desired import Desired


class TenantsFeature(Feature):
    """Tenants: ownership, quotas, secrets and suspension."""

    api_tags = (Tag("tenants", "What tenants may have, and their secrets."),)
    path_parameters = (
        PathParameter("tenant", "The tenant's id.", example="acme"),
        PathParameter(
            "secret",
            "The name of a secret.",
            example="stripe",
            pattern="^[A-Za-z0-9][A-Za-z0-9_-]{0,62}$",
        ),
    )
    kinds = KINDS

    count_rollouts: Callable[[Desired, str], int]
    """Returns the number of a tenant's rollouts in progress. Set by rollouts."""
    pending_changes: PendingChanges
    """Returns the changes that a tenant's rollouts have yet to store. Set by rollouts."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.admission = context.api.admission = TenantAdmission(lambda: context.durable)

    def routes(self) -> Iterable[Bound]:
        context = self.context
        tenants = TenantsApi(
            lambda: context.durable,
            context.audit,
            self.admission,
            self.pending_changes,
            self.count_rollouts,
        )
        return (*tenants.bounds, *SecretsApi(context, context.audit).bounds)

    async def load(self) -> None:
        context = self.context
        if context.durable is not None:
            hosts = context.feature(HostsFeature)
            checks = tenant_checks(
                hosts.known.all, hosts.trust, context.acceptance.has_file, self.pending_changes
            )
            # These run first, so that a forbidden change is refused before it is examined further.
            context.durable.checks[:0] = checks
