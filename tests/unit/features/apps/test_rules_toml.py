"""Formatting rules as TOML never changes them silently."""

import json
import tomllib
from typing import Any

import pytest

from smartgw.features.apps.rules_toml import format_rules


def with_settings(settings: object) -> dict[str, Any]:
    return {"plugins": [{"python": {"file": "a.py", "settings": settings}}]}


def test_unusual_keys_and_values_are_preserved() -> None:
    text = "".join(map(chr, range(256))) + "\U0001f600"
    rules = with_settings({text: [text, 1e30, -1, True, {}, []], "": 0, "a.b": 0.5})
    assert tomllib.loads(format_rules(rules)) == rules


def test_a_header_that_must_be_absent_stays_a_condition() -> None:
    rules = {"routes": [{"name": "a", "match": [{"headers": {"X-Beta": None}}]}]}
    assert "match = [{ headers = { X-Beta = false } }]" in format_rules(rules)


@pytest.mark.parametrize("settings", ['{"a":null}', '{"a":' * 500 + "1" + "}" * 500], ids=len)
def test_settings_without_a_toml_form_are_reported_at_their_line(settings: str) -> None:
    text = format_rules(with_settings(json.loads(settings)))
    with pytest.raises(tomllib.TOMLDecodeError, match="line 2"):
        tomllib.loads(text)
