"""The labels with which Kubernetes controllers share an app (contract 19).

They are defined here because gateways report disagreements without loading the controller.
"""

from collections.abc import Iterable
from typing import Final

SERVED_LABEL: Final = "k8s/served"
"""The digest of the stored app and rules."""
HOLDER_PREFIX: Final = "k8s/holder."
"""Followed by a controller's name. The label's value is the digest that the controller wants."""


def holders_of(labels: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the digest that each controller wants, by name."""
    return {
        key.removeprefix(HOLDER_PREFIX): digest
        for key, digest in labels
        if key.startswith(HOLDER_PREFIX)
    }
