"""Runs `smartgw` without some features.

Usage: `python -m tests.support.gateways.reduced_gateway CLASS[,CLASS...] serve ...`
"""

import runpy
import sys
from unittest.mock import Mock

from smartgw import app
from smartgw.control.context import Context
from smartgw.control.event_source import EventSource
from smartgw.control.feature import Feature
from smartgw.features import kinds

KINDS_OF = {
    "CertificatesFeature": [kinds.SUPPLIED_CERTIFICATES],
    "GatewaysFeature": kinds.gateways.KINDS,
    "LabelsFeature": [kinds.labeled_hostnames.KIND],
    "ListenersFeature": [kinds.BINDINGS],
    "WebhooksFeature": [kinds.WEBHOOKS],
}
"""The kinds of records that leave with each optional feature."""


class AbsentFeature(Feature):
    """Takes the place of a feature, and does nothing."""

    events = EventSource(name="absent", states=(), final_state="", observe=Mock())

    def __init__(self, context: Context, *_dependencies: object) -> None:
        super().__init__(context)


if __name__ == "__main__":
    absent = {name: type(name, (AbsentFeature,), {}) for name in sys.argv.pop(1).split(",")}
    vars(app).update(absent)
    app.FEATURES = [absent.get(cls.__name__, cls) for cls in app.FEATURES]
    prefixes = {kind.prefix for name in absent for kind in KINDS_OF.get(name, ())}
    kinds.KINDS = [kind for kind in kinds.KINDS if kind.prefix not in prefixes]
    runpy.run_module("smartgw", run_name="__main__")
