"""Loads a gateway's configuration file, with the sections of all features."""

from collections.abc import Mapping
from pathlib import Path

from smartgw.settings.gateway import Settings
from smartgw.settings.load import load
from smartgw.settings.model import settings_model


def load_config(path: Path | None, env: Mapping[str, str], *, thorough: bool = False) -> Settings:
    """Load settings from a file and the environment. See `load` for arguments and errors."""
    return load(settings_model(), path, env, thorough=thorough)
