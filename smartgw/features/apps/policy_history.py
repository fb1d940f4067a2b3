"""Remembers what keeps a host from bringing back an earlier policy of its app.

Only the app's own record says which policy it has. This one is separate, so that replacing the app
with `apply` or `rollback` cannot erase it.
"""

from dataclasses import dataclass, replace
from typing import Annotated, Final, NamedTuple

from smartgw.base.codec import OPTIONAL
from smartgw.control.api.models import AppId
from smartgw.features.apps.holders import is_controller_app
from smartgw.features.apps.records import APPS, App
from smartgw.state.config_state import ConfigState, StateChange

POLICY_HISTORIES: Final = "policy_histories"
_MAX_OVERRIDDEN: Final = 32


class AppliedLabel(NamedTuple):
    """A `smartgw.policy` label, with the creation time of its container in Unix milliseconds."""

    policy: str
    created: int


@dataclass(frozen=True, slots=True)
class PolicyHistory:
    """The earlier decisions about an app's policy.

    Attributes:
        overridden: The policies that an operator has removed or replaced, oldest first. A host
            that asks for one of them is served under the operator's choice.
        labels: The path, policy and creation time of the newest labels that were applied. The path
            is empty for the whole app.
    """

    app_id: AppId
    overridden: Annotated[tuple[str, ...], OPTIONAL] = ()
    labels: Annotated[tuple[tuple[str, str, int], ...], OPTIONAL] = ()

    @property
    def key(self) -> str:
        return history_key(self.app_id)

    @property
    def applied(self) -> dict[str, AppliedLabel]:
        """The `labels` by path."""
        return {path: AppliedLabel(policy, created) for path, policy, created in self.labels}

    def overrides_hosts(self, app: App) -> bool:
        """Return whether an operator has changed the policy, so that hosts no longer choose it."""
        return any(name != app.policy for name in self.overridden)


def history_key(app_id: str) -> str:
    """Return the record key of an app's history."""
    return f"{POLICY_HISTORIES}.{app_id.encode().hex()}"


def app_key_of_history(key: str) -> str:
    """Return the app key for a key built by `history_key`."""
    return f"{APPS}.{key.partition('.')[2]}"


def get_history(state: ConfigState, app_id: str) -> PolicyHistory:
    """Return an app's history, which is empty if none is stored."""
    return state.get(history_key(app_id), PolicyHistory) or PolicyHistory(app_id)


def updated_histories(state: ConfigState, change: StateChange) -> StateChange:
    """Return the histories of the apps whose policy a change overrides, or that it ends."""
    histories: dict[str, PolicyHistory | None] = {}
    for key, new in change.items():
        old = state.get(key, App)
        # The hosts of a controller's app rely on their label, whatever the controller stores.
        if old is None or is_controller_app(old.app_id):
            continue
        history = get_history(state, old.app_id)
        is_label_switch = history.key in change
        if not isinstance(new, App) or new.effective_tenant != old.effective_tenant:
            histories[history.key] = None
        elif old.policy is not None and old.policy != new.policy and not is_label_switch:
            earlier = (name for name in history.overridden if name != old.policy)
            overridden = (*earlier, old.policy)[-_MAX_OVERRIDDEN:]
            histories[history.key] = replace(history, overridden=overridden)
    return state.effective_change(histories)
