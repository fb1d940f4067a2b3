"""Runs `smartgw` without some features.

Usage: `python -m tests.support.reduced_gateway CLASS[,CLASS...] serve ...`
"""

import runpy
import sys

from smartgw import app
from smartgw.control.context import Context
from smartgw.control.feature import Feature


class AbsentFeature(Feature):
    """Takes the place of a feature, and does nothing."""

    def __init__(self, context: Context, *_dependencies: object) -> None:
        super().__init__(context)


if __name__ == "__main__":
    absent = {name: type(name, (AbsentFeature,), {}) for name in sys.argv.pop(1).split(",")}
    vars(app).update(absent)
    app.FEATURES = [absent.get(cls.__name__, cls) for cls in app.FEATURES]
    runpy.run_module("smartgw", run_name="__main__")
