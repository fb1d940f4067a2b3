"""The records of budget groups, whose daily and monthly budgets several API keys share."""

from typing import Final

from smartgw.base.codec import Codec
from smartgw.control.api.models import Id
from smartgw.features.apps.access_config import PeriodUnits
from smartgw.features.credentials.keys.records import KEYS
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.routing.access_config import BudgetGroup
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import name_some
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import Kind, Record, describe_key, kind_of
from smartgw.state.lookups import BY_TENANT
from smartgw_hosts.shell import shell

_CODEC: Final = Codec(
    BudgetGroup,
    types={"tenant": Id, "name": Id, "day": PeriodUnits | None, "month": PeriodUnits | None},
)


def group_key(tenant: str, name: str) -> str:
    return f"budget-groups.{tenant}.{name}"


GROUPS: Final = Kind(
    prefix="budget-groups",
    model=BudgetGroup,
    key=lambda group: group_key(group.tenant, group.name),
    read=_CODEC.load,
    write=_CODEC.dump,
    describe=lambda name: f"budget group {name.partition('.')[2]}",
    tenants=lambda group: (group.tenant,),
    quota="budget_groups",
    listed=lambda _: True,
    frees_quota=lambda _: False,  # a key may join the group while it is being deleted
    ends_with_tenant=True,
)


def group_key_of(record: Record | None) -> str | None:
    """Return the key of the group that a record needs, which only unrevoked API keys do."""
    if isinstance(record, ApiKey) and record.budget_group and record.revoked is None:
        return group_key(record.tenant, record.budget_group)
    return None


def check_budget_groups(state: ConfigState, change: StateChange) -> None:
    """Raise ChangeRefused if a change would leave an API key in a group that does not exist."""

    def after(key: str) -> Record | None:
        return change.get(key, state.record(key))

    for key, record in change.items():
        if (needed := group_key_of(record)) is not None and after(needed) is None:
            _, tenant, name = needed.split(".")
            raise ChangeRefused(
                "unknown_budget_group",
                f"budget group {name} does not exist; correct the name, or run: "
                f"{shell(t'smartgw budgets create {name} --tenant {tenant} --month N')}",
            )
        if record is None and kind_of(key) == GROUPS.prefix:
            tenant_keys = state.find_keys(KEYS, BY_TENANT, key.split(".")[1])
            keys = (other for other in tenant_keys if group_key_of(after(other)) == key)
            if members := name_some(map(describe_key, keys)):
                raise ChangeRefused("in_use", f"{describe_key(key)} is needed by {members}")
