"""Every command that the product suggests exists and accepts the suggested arguments."""

import argparse
import ast
import re
from collections.abc import Callable
from typing import Any, NoReturn

import pytest

from smartgw.cli.host.service import Service
from smartgw.cli.main import make_parser
from smartgw.client.parser import Parser
from smartgw.machine.supervisor.systemd import UNIT
from tests.support.paths import REPO
from tests.support.project.suggested_commands import (
    javascript_texts,
    product_texts,
    python_strings,
    suggestions,
    systemd_units,
)

Check = Callable[[str], list[str]]

PLACEHOLDER = re.compile(r"[A-Z]{2}|\b[A-Z]\b")
INCOMPLETE = re.compile(r"required|missing command|expected (one|at least one) argument")
NOT_COMMANDS = ("smartgw operator\n",)
"""The beginnings of strings that are signed or hashed, and never shown."""


class UsageError(Exception):
    """The parser rejected a command."""


@pytest.fixture(scope="module")
def texts() -> list[tuple[str, str]]:
    return [(place, text) for place, text in product_texts() if not text.startswith(NOT_COMMANDS)]


@pytest.fixture
def errors_in(monkeypatch: pytest.MonkeyPatch) -> Check:
    """Return a function that parses a text's commands, accepting a placeholder for any value."""
    root = make_parser()
    list(root.walk())
    get_values = Parser._get_values

    def skip_placeholders(parser: Parser, action: argparse.Action, words: list[str]) -> Any:
        if any(map(PLACEHOLDER.search, words)):
            return argparse.SUPPRESS
        return get_values(parser, action, words)

    def fail(parser: Parser, message: str) -> NoReturn:
        if re.match(r"unknown command \S*[A-Z]", message):
            raise SystemExit(0)  # the action is chosen at run time
        raise UsageError(message)

    def unknown_options(argv: list[str]) -> list[str]:
        # argparse reports missing arguments before unknown ones.
        parser = root
        unknown = []
        for word in argv:
            parser = parser.subcommands.get(word, parser)
            default = parser.subcommands.get("list", parser)
            known = parser._option_string_actions | default._option_string_actions
            if re.fullmatch(r"--[a-z-]+", word) and word not in known:
                unknown.append(word)
        return unknown

    def check(text: str) -> list[str]:
        errors = []
        for argv, complete in suggestions(text):
            if argv == ["--version"]:  # `main` turns it into a command
                continue
            try:
                if unknown := unknown_options(argv):
                    raise UsageError(f"unknown options {unknown}")
                root.parse_args([word for word in argv if not re.match("--[A-Z]", word)])
            except SystemExit:
                pass
            except UsageError as error:
                if complete or not INCOMPLETE.search(str(error)):
                    errors.append(f"smartgw {' '.join(argv)}: {error}")
        return errors

    monkeypatch.setattr(Parser, "_get_values", skip_placeholders)
    monkeypatch.setattr(Parser, "error", fail)
    return check


def test_suggested_commands_parse(texts: list[tuple[str, str]], errors_in: Check) -> None:
    places = [place for place, text in texts for _ in suggestions(text)]
    assert len(places) > 500
    assert sum(place.endswith(".js") for place in places) > 30
    errors = [f"{place}: {error}" for place, text in texts for error in errors_in(text)]
    assert not errors, "\n".join(errors)


def test_suggested_units_exist(texts: list[tuple[str, str]]) -> None:
    shipped = {path.stem for path in (REPO / "infra/systemd").glob("*.service")}
    installed = {unit.removesuffix(".service") for unit in (UNIT, Service("").name)}
    known = installed | shipped
    named = [(place, unit) for place, text in texts for unit in systemd_units(text)]
    assert named
    assert [(place, unit) for place, unit in named if unit not in known] == []


def test_problems_do_not_assume_systemd(texts: list[tuple[str, str]]) -> None:
    """Problem texts take such commands from `Runtime.facts`."""
    assert not [place for place, text in texts if "problems.py" in place and systemd_units(text)]


def test_wrong_commands_are_detected(errors_in: Check) -> None:
    python = """[
        "see `smartgw statsu`",
        "Run smartgw apps remove to delete it.",
        f"run: smartgw apps move {app} " "--into east",
        "run: smartgw apps show",
        "use `smartgw apps set --limti`",
        "run: smartgw debug buckets set --replicas many",
    ]"""
    for _, text in python_strings(ast.parse(python)):
        assert errors_in(text), text
    spawned = ast.parse('[sys.executable, "-Pm", "smartgw", "statsu", *options]')
    assert any(errors_in(text) for _, text in python_strings(spawned))
    for script in (
        'cli("smartgw tokens add NAME")',
        'command("apps", "show", f(a, b), extra)',
        'command("apps", "delete", id, ...(force ? ["--forced"] : []))',
    ):
        assert any(map(errors_in, javascript_texts(script))), script
