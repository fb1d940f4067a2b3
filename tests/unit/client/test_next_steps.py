"""Suggested commands can be pasted, because they are never split across lines."""

import pytest

from smartgw.client.output import print_lines, wrap_line
from smartgw.client.tables import _next_step_lines

COMMAND = "smartgw certs dns-provider apps.example.com --provider cloudflare --credentials FILE"


def test_the_command_of_a_problem_has_its_own_line(capsys: pytest.CaptureFixture[str]) -> None:
    print_lines(_next_step_lines(f"To get a wildcard certificate, run: {COMMAND}", 80))
    assert capsys.readouterr().out.splitlines()[-1].strip() == COMMAND


@pytest.mark.parametrize("template", ["To fix it, run: {}", "run `{}`, and wait", "    {}"])
def test_a_command_in_a_message_is_not_split(template: str) -> None:
    assert any(COMMAND in line for line in wrap_line(template.format(COMMAND), 40))


@pytest.mark.parametrize("start", ["smartgw status:", "Run: smartgw certs.", "`smartgw certs`"])
def test_prose_is_wrapped(start: str) -> None:
    assert max(map(len, wrap_line(start + " word" * 30, 40))) <= 40
