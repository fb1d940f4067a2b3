"""Loads a gateway's configuration file, with the sections of all features.

The sections are found by file name instead of through `app.FEATURES`, because importing the
features themselves would make `smartgw check` several times slower.
"""

import importlib
import importlib.util
import pkgutil
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from smartgw import features
from smartgw.base.settings.core import Settings, compose
from smartgw.base.settings.load import load


@cache
def settings_model() -> type[Settings]:
    """Return the settings model, including the `SECTIONS` of each feature's `settings.py`."""
    packages = pkgutil.iter_modules(features.__path__, f"{features.__name__}.")
    names = filter(importlib.util.find_spec, (f"{package.name}.settings" for package in packages))
    return compose(section for name in names for section in importlib.import_module(name).SECTIONS)


def load_config(path: Path | None, env: Mapping[str, str], *, thorough: bool = False) -> Settings:
    """Load settings from a file and the environment. See `load` for arguments and errors."""
    return load(settings_model(), path, env, thorough=thorough)
