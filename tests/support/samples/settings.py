"""Builds a gateway's settings from a machine's values and shared values."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from smartgw.base.encryption import reveal
from smartgw.settings.gateway import Settings
from smartgw.settings.load import combine
from smartgw.settings.model import settings_model
from smartgw.settings.scope import flatten, split_settings


def combined_settings(values: Mapping[str, Any]) -> Settings:
    """Validate settings of both kinds as a gateway without secrets does. Raises ConfigError."""
    required = {"cluster": "eu-1", "host_networks": ["10.0.0.0/8"]}
    machine, shared = split_settings(settings_model(), {**required, **values})
    own = settings_model().model_validate(machine)
    return combine(own, flatten(shared), partial(reveal, None, ()))
