"""Every field of an app reaches the command line and the routing config."""

from dataclasses import fields, replace
from typing import Any

import pytest

from smartgw.features.apps.api.apps import AppWrite
from smartgw.features.apps.cli.options import DEFAULTS, OPTIONS
from smartgw.features.apps.records import App, register
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.app_config import DEFAULT_CONFIG

VALUES: dict[str, Any] = {
    "app_id": "site.shop",
    "state": "suspended",
    "access": AppAccessConfig(internal=True),
    "owner_epoch": 1,
    "moving_to": "us-1",
    "unpinning": True,
    "listener": "office",
    "policy": "staff",
    "sleep_after": 900,
    "expires_at": "2030-01-01T00:00:00Z",
    "expire_after": 86_400,
}
"""A value other than the default for each field that is not a boolean and has no such example."""


def other_value(name: str) -> Any:
    if name in VALUES:
        return VALUES[name]
    field = AppWrite.model_fields[name]
    return (field.examples or [not field.default])[0]


def test_every_field_has_an_option() -> None:
    assert {"catalog", "llm", *(option.field for option in OPTIONS)} == set(AppWrite.model_fields)


def test_the_command_line_knows_the_defaults() -> None:
    defaults = AppWrite().model_dump(exclude={"callers", "state", "timeouts"})
    assert {name: value for name, value in defaults.items() if value} == DEFAULTS


@pytest.mark.parametrize("name", [field.name for field in fields(App)])
def test_a_field_has_the_same_effect_alone_as_with_another_field(name: str) -> None:
    app = register(**{"app_id": "shop", name: other_value(name)})
    assert app != App("shop"), f"add a value for {name} to VALUES"
    other: dict[str, Any] = {"owner_epoch": 7} if name == "limit" else {"limit": 7}
    assert replace(app.routing_config, **other) == replace(app, **other).routing_config


@pytest.mark.parametrize(
    "app", [App("shop"), App("shop", label="store"), App("shop", tenant="acme")]
)
def test_apps_share_the_default_policy(app: App) -> None:
    assert app.routing_config is DEFAULT_CONFIG
