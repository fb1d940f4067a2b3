"""The labels that record which Kubernetes controllers, containers or hosts manage an app.

They are defined here because gateways report disagreements without loading the controller.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX

LABELED_POLICY: Final = "smartgw/labeled-policy"
"""The app label that names a policy that a container label attached, rather than an operator."""
TEMPORARY: Final = "smartgw/temporary"
"""The label of an app that was shared from a terminal, and is expected to lose its host."""
SITE_PREFIX: Final = "site."
"""Starts the ID of each app that serves a hostname for a controller."""
LABEL_PREFIX: Final = "k8s/"
"""Starts every label of a controller. Tenants cannot write these labels."""
SERVED_LABEL: Final = "k8s/served"
"""The digest of the stored app and rules."""
HOLDER_PREFIX: Final = "k8s/holder."
"""Followed by a controller's name. The label's value is the digest that the controller wants."""
GUARDS_PREFIX: Final = "k8s/guards."
"""Followed by a controller's name. The value lists wanted guards that the stored rules lack."""


@dataclass(frozen=True, slots=True)
class Disagreement:
    """A change to a site that is waiting for the other controllers.

    Attributes:
        waiting: the controller that wants the change.
        others: the controllers that want something else.
        guards: the guards that the change would add, or "".
    """

    waiting: str
    others: tuple[str, ...]
    guards: str


def holders_of(labels: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the digest that each controller wants, by name."""
    return {
        key.removeprefix(HOLDER_PREFIX): digest
        for key, digest in labels
        if key.startswith(HOLDER_PREFIX)
    }


def disagreement_of(app_id: str, labels: tuple[tuple[str, str], ...]) -> Disagreement | None:
    """Return a site's waiting change, preferring one that adds a guard, or None."""
    if not app_id.startswith(SITE_PREFIX):
        return None
    values = dict(labels)
    holders = holders_of(labels)
    if len(set(holders.values())) < 2:
        return None
    changes = [
        Disagreement(
            waiting=name,
            others=tuple(other for other in holders if holders[other] != digest),
            guards=values.get(GUARDS_PREFIX + name, ""),
        )
        for name, digest in holders.items()
        if digest != values.get(SERVED_LABEL)
    ]
    return max(changes, key=lambda change: bool(change.guards))


def is_controller_app(app_id: str) -> bool:
    """Return whether an app ID is one of those that are reserved for Kubernetes controllers."""
    return app_id.startswith((SITE_PREFIX, BACKEND_PREFIX))
