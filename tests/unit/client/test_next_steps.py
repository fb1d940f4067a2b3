"""Suggested commands can be pasted, because they are never split across lines."""

import pytest

from smartgw.client.output import wrap_line

COMMAND = "smartgw certs dns-provider apps.example.com --provider cloudflare --credentials FILE"


@pytest.mark.parametrize("template", ["To fix it, run: {}", "run `{}`, and wait", "    {}"])
def test_a_command_in_a_message_is_not_split(template: str) -> None:
    assert any(COMMAND in line for line in wrap_line(template.format(COMMAND), 40))


@pytest.mark.parametrize("start", ["smartgw status:", "Run: smartgw certs.", "`smartgw certs`"])
def test_prose_is_wrapped(start: str) -> None:
    assert max(map(len, wrap_line(start + " word" * 30, 40))) <= 40
