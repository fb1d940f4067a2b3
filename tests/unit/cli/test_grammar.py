"""All commands share their verbs and their way of writing durations."""

import argparse
import re
import time
from datetime import datetime

import pytest

from smartgw.cli.main import make_parser
from smartgw.client.durations import parse_duration, parse_expiry
from smartgw.client.parser import Parser

VERBS = {"list", "show", "create", "set", "delete", "revoke"}
RESOURCES = {
    "apps": VERBS - {"revoke"},
    "models": VERBS - {"revoke"},
    "secrets": VERBS - {"revoke"},
    "policies": VERBS - {"revoke"},
    "tenants": VERBS - {"revoke"},
    "zones": VERBS - {"revoke"},
    "api-keys": VERBS - {"delete"},
    # Domains and tokens cannot be changed, and `apply` creates rollouts.
    "domains": VERBS - {"revoke", "set"},
    "tokens": VERBS - {"delete", "set"},
    "rollouts": {"list", "show"},
}
SYNONYMS = {"add", "new", "get", "describe", "inspect", "ls", "rm", "update", "edit", "destroy"}
TIME_FLAG = re.compile(r"-(ttl|timeout|expires|overlap|after|interval|seconds|days)$")


@pytest.fixture(scope="module")
def commands() -> dict[str, Parser]:
    return {parser.prog.removeprefix("smartgw "): parser for parser in make_parser().walk()}


@pytest.mark.parametrize("name", RESOURCES)
def test_resources_have_the_shared_verbs(commands: dict[str, Parser], name: str) -> None:
    actions = commands[name].subcommands
    assert VERBS & actions.keys() == RESOURCES[name]
    assert commands[name].parse_args(["--json"]).action == "list"
    for verb in RESOURCES[name]:
        assert bool(actions[verb]._get_positional_actions()) == (verb != "list"), verb
        assert {"--json", "--context"} <= actions[verb]._option_string_actions.keys(), verb


def test_every_list_option_of_set_can_be_undone(commands: dict[str, Parser]) -> None:
    for name, parser in commands.items():
        options = parser._option_string_actions
        assert not [flag for flag in options if flag.startswith("--add-")], name
        for flag, option in options.items() if name.endswith(" set") else ():
            assert option.nargs != "*", f"{name} {flag} would accept a forgotten value"
            # A model's price is removed with --remove-llm-prices.
            if isinstance(option, argparse._AppendAction) and flag != "--price":
                assert re.sub("^--(allow-|remove-)?", "--remove-", flag) in options, (name, flag)


def test_no_command_uses_a_synonym(commands: dict[str, Parser]) -> None:
    assert [name for name in commands if name.split()[-1] in SYNONYMS] == []


def test_every_duration_has_the_same_syntax(commands: dict[str, Parser]) -> None:
    options = {
        f"{name} {flag}": option
        for name, parser in commands.items()
        for flag, option in parser._option_string_actions.items()
        if TIME_FLAG.search(flag) or re.search("DURATION|SECONDS|TIME", str(option.metavar))
    }
    assert len(options) > 20
    for name, option in options.items():
        assert str(option.metavar).startswith("DURATION"), name
        parse = getattr(option, "_parse", option.type)  # `host` also records the text
        assert callable(parse), name
        if name.endswith("--expires"):
            assert parse("2m") != "2m", name
        else:
            assert parse("2m") == parse("120s") == 120, name


def test_only_models_has_the_llm_options(commands: dict[str, Parser]) -> None:
    assert [
        name for name, parser in commands.items() if "--llm-cap" in parser._option_string_actions
    ] == ["models create", "models set"]


@pytest.mark.parametrize(
    "text",
    ["", "0s", "61m", "-5s", "1.5m", "1w", "5 m", "9" * 5000 + "s"],
    ids=lambda text: text[:8],
)
def test_invalid_durations(text: str) -> None:
    with pytest.raises(ValueError, match="not a duration"):
        parse_duration(text, high="1h")


def test_expiry_is_a_duration_or_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", datetime.fromisoformat("2030-01-01T00:00:00Z").timestamp)
    expected = (172_800, "2030-01-03T00:00:00+00:00")
    assert parse_expiry("2d") == parse_expiry(expected[1]) == expected
    for text in ("30", "8d", "2030-01-02T00:00:00", "2029-01-01T00:00:00Z", "2031-01-01T00:00:00Z"):
        with pytest.raises(ValueError, match=text):
            parse_expiry(text, high="7d")
