"""Runs `smartgw` without one feature: `python -m tests.support.reduced_gateway CLASS serve ...`."""

import runpy
import sys

from smartgw import app

if __name__ == "__main__":
    removed = sys.argv.pop(1)
    kept = tuple(wiring for wiring in app.FEATURES if wiring.feature.__name__ != removed)
    vars(app)["FEATURES"] = kept
    runpy.run_module("smartgw", run_name="__main__")
