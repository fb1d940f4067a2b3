"""An app's optional CNAME target for all of its domains.

CNAME records outlive the app that they were created for. The target therefore has a random token
that no request can choose, and is deleted when its app is deleted or changes tenants.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Final

from pydantic import Field

from smartgw.control.api.models import AppId, Id
from smartgw.features.apps.queries import app_tenant
from smartgw.features.apps.records import APPS, App, app_of_key
from smartgw.features.domains.proofs import DomainProof
from smartgw.features.domains.records import DomainClaim
from smartgw.state.config_state import ConfigState, LinkedKind, StateChange
from smartgw.state.effects import Effect
from smartgw.state.interface import for_any_intent

SHARED_TARGETS: Final = "domain_targets"


@dataclass(frozen=True, slots=True)
class SharedTarget:
    """The shared target of an app.

    Attributes:
        tenant: The app's tenant when the target was created.
        enabled: If false, the target proves only the domains that it already serves.
    """

    app_id: AppId
    tenant: Id
    token: Annotated[str, Field(pattern="^[a-z2-7]{32}$")]
    enabled: bool


def target_key(app_id: str) -> str:
    """Return the key of an app's shared target."""
    return f"{SHARED_TARGETS}.{app_id.encode().hex()}"


def _app_key(key: str) -> str:
    return f"{APPS}.{key.rpartition('.')[2]}"


def get_target(state: ConfigState, app_id: str) -> SharedTarget | None:
    """Return an app's shared target, even a disabled one, or None."""
    target = state.get(target_key(app_id), SharedTarget)
    return target if target and target.tenant == app_tenant(state, app_id) else None


def shared_token(state: ConfigState, claim: DomainClaim) -> str:
    """Return the token of the shared target that can prove a claim, or ""."""
    target = get_target(state, claim.app_id)
    is_in_use = claim.served and claim.proof is DomainProof.SHARED
    return target.token if target and (target.enabled or is_in_use) else ""


def _retired_targets(state: ConfigState, change: StateChange) -> StateChange:
    """Delete the targets of the apps that a change deletes, creates or gives to another tenant."""
    return {
        target_key(app_id): None
        for key, app in change.items()
        if (app_id := app_of_key(key)) is not None
        and target_key(app_id) in state.records
        and (not isinstance(app, App) or app.effective_tenant != app_tenant(state, app_id))
    }


def _effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    if (old := before.get(key, SharedTarget)) is not None and key not in after.records:
        message = f"the shared CNAME target of app {old.app_id} no longer verifies domains"
        yield Effect(key, "removed", message, needs_force=True)


SHARED_TARGET_KIND: Final = LinkedKind(
    prefix=SHARED_TARGETS,
    model=SharedTarget,
    key=lambda target: target_key(target.app_id),
    describe=lambda name: f"shared CNAME target of app {bytes.fromhex(name).decode()}",
    parent=_app_key,
    path=lambda key: (
        None if (app_id := app_of_key(_app_key(key))) is None else f"domain-targets/{app_id}"
    ),
    # A write must not land after a concurrent request has replaced the app.
    is_exclusive=lambda _old, _new: True,
    implied=for_any_intent(_retired_targets),
    effects=_effects,
)
