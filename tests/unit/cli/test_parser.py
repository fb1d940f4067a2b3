"""12.4: help text layout and suggestions for typos."""

import argparse
import contextlib
import io
from collections.abc import Iterator

import pytest

from smartgw.cli.parser import COMMON_OPTIONS, Parser
from smartgw.commands import main


def help_texts(parser: argparse.ArgumentParser) -> Iterator[tuple[str, str]]:
    """Yield the help text of a parser and all of its subcommands."""
    yield parser.prog, parser.format_help()
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subparser in action.choices.values():
                yield from help_texts(subparser)


@pytest.mark.parametrize("name", main.COMMANDS)
def test_help_fits_and_lists_specific_options_first(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """12.4: help fits 80 columns, and common options come last."""
    monkeypatch.setenv("COLUMNS", "200")
    for prog, text in help_texts(main._parser(name)):
        assert max(map(len, text.splitlines())) <= 80, prog
        specific, _, common = text.partition("\ncommon options:\n")
        for part in (specific.partition("\noptions:\n")[2], common):
            flags = [line.split()[0] for line in part.splitlines() if line.startswith("  -")]
            shared = [flag for flag in flags if flag.rstrip(",") in (*COMMON_OPTIONS, "-h")]
            assert shared == (flags if part is common else []), prog
        usage = text.partition("\n\n")[0]
        positions = [usage.find(f"[{flag}") for flag in ("--endpoint", "--json", "-h")]
        assert usage.rfind("[--") == max(usage.find("[--json"), usage.find("[--version")), prog
        assert positions == sorted(positions), prog


def test_examples_can_be_copied() -> None:
    """12.4: long examples wrap with a backslash, keeping each option with its value."""
    parser = Parser("smartgw x")
    parser.epilog = (
        "Prose that was\nbroken elsewhere is filled anew.\n\nexamples:\n"
        f"  smartgw x --name {'n' * 40} --other {'o' * 20}\n"
        f"  smartgw x {'y' * 30}                    {'what it does ' * 2}\n"
        "  3. prose in a list, which is not a command, goes on below itself and not below 3.\n"
    )
    assert parser.format_help().partition("Prose")[2].splitlines() == [
        " that was broken elsewhere is filled anew.",
        "",
        "examples:",
        f"  smartgw x --name {'n' * 40} \\",
        f"    --other {'o' * 20}",
        f"  smartgw x {'y' * 30}",
        "      what it does what it does ",
        "  3. prose in a list, which is not a command, goes on below itself and not below",
        "     3.",
    ]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("statsu", "unknown command statsu; did you mean status?"),
        ("Hosts", "unknown command Hosts; did you mean hosts?"),
        ("xyz", "unknown command xyz"),
        ("apps suspned shop", "unknown action suspned; did you mean suspend?"),
        ("apps remove shop", "unknown action remove; did you mean delete?"),
        ("zones exprot x", "unknown action exprot; did you mean export?"),
        (
            "hosts list --stat healthy --endpont x",
            "arguments: --endpont x; did you mean --endpoint?",
        ),
        ("apps set shop --orgins x", "; did you mean --origins?"),
        ("hosts list --state unhelthy", "drained; did you mean unhealthy?"),
        ("hosts show shop-1 shop-2", "unrecognized arguments: shop-2"),
    ],
)
def test_typos_get_a_suggestion(words: str, expected: str) -> None:
    """12.4: the closest match is suggested, and usage errors exit with 2."""
    error = io.StringIO()
    with pytest.raises(SystemExit) as exc_info, contextlib.redirect_stderr(error):
        main.main(words.split())
    assert exc_info.value.code == 2
    usage, _, message = error.getvalue().rpartition("\nsmartgw")
    assert usage.startswith("usage: smartgw")
    assert message.endswith(f"{expected}\n")
