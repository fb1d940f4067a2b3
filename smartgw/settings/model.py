"""Builds the model of all settings.

The features' sections are found by file name instead of through `app.FEATURES`, because importing
the features themselves would make `smartgw config check` several times slower.
"""

import importlib
import importlib.util
import pkgutil
from functools import cache

from smartgw.settings.gateway import Settings, compose


@cache
def settings_model() -> type[Settings]:
    """Return the settings model, including the `SECTIONS` of each feature's `settings.py`."""
    features = importlib.import_module("smartgw.features")
    modules = pkgutil.iter_modules(features.__path__, f"{features.__name__}.")
    candidates = (f"{module.name}.settings" for module in modules if module.ispkg)
    names = filter(importlib.util.find_spec, candidates)
    return compose(section for name in names for section in importlib.import_module(name).SECTIONS)
