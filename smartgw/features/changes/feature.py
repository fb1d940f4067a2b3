"""Connects the changes feature to the gateway."""

from smartgw.control.feature import Feature


class ChangesFeature(Feature):
    """Declarative changes: apply, diff, history and rollback."""
