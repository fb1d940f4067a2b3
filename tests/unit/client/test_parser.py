"""Help text layout and suggestions for typos."""

import contextlib
import io

import pytest

from smartgw.cli import main
from smartgw.client.parser import COMMON_OPTIONS, Parser


def test_every_command_and_argument_is_described() -> None:
    parsers = list(main.make_parser().walk())
    assert len(parsers) > 100
    for parser in parsers[1:]:
        assert parser.loader is None, f"{parser.prog} cannot be imported"
        assert len(parser.summary.split()) >= 2, parser.prog
        assert all(action.help for action in parser._actions), parser.prog
        text = "".join(parser.format_help().split())
        assert parser.subcommands or "--json" in text, parser.prog
        for name, child in parser.subcommands.items():
            assert name + "".join(child.summary.split()) in text, child.prog


@pytest.mark.parametrize(
    "words", ["--context prod apps list", "apps --context=prod list", "apps --context prod"]
)
def test_common_options_work_in_any_position(words: str) -> None:
    args = main.make_parser().parse_args(words.split())
    assert (args.action, args.context) == ("list", "prod")


@pytest.mark.parametrize("name", main.COMMANDS)
def test_help_fits_and_lists_specific_options_first(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Help fits 80 columns, and common options come last."""
    monkeypatch.setenv("COLUMNS", "200")
    for parser in main.make_parser().subcommands[name].walk():
        prog = parser.prog
        text = parser.format_help()
        assert max(map(len, text.splitlines())) <= 80, prog
        specific, _, common = text.partition("\ncommon options:\n")
        for part in (specific.partition("\noptions:\n")[2], common):
            flags = [line.split()[0] for line in part.splitlines() if line.startswith("  -")]
            shared = [flag for flag in flags if flag.rstrip(",") in (*COMMON_OPTIONS, "-h")]
            assert shared == (flags if part is common else []), prog


@pytest.mark.parametrize("words", ["help", "help apps", "help apps rules set", "apps help set"])
def test_the_help_command(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    def output(*argv: str) -> str:
        with pytest.raises(SystemExit, match="0"):
            main.main(argv)
        return capsys.readouterr().out

    assert output(*words.split()) == output(*words.replace("help", "").split(), "--help")


def test_examples_can_be_copied() -> None:
    """Long examples wrap with a backslash, keeping each option with its value."""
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
        ("statsu", "; did you mean status?"),
        ("Hosts", "; did you mean hosts?"),
        ("drain", "did you mean smartgw hosts drain or smartgw gateways drain?"),
        ("verify", "did you mean smartgw backup verify?"),
        ("gateways upgrade", "did you mean smartgw upgrade?"),
        ("gateways remote", "cluster-keys, listeners"),  # and not "did you mean remove?"
        ("backup", "missing command; choose from create, verify, restore"),
        ("host dokcer", "unknown command dokcer; did you mean docker?"),
        ("init --port web=80", "http, https, peers, nats, nats_routes, redis, internal, dns"),
        ("expose 3000", "unknown command expose; to publish an app, run: smartgw host PORT"),
        (
            "apps rename shop store",
            "unknown command rename; an app keeps its ID; to change its URL, run: "
            "smartgw apps set APP --label NAME",
        ),
        ("xyz", "unknown command xyz; see smartgw --help"),
        ("help statsu", "unknown command statsu; did you mean status?"),
        ("apps set --to http://a", "--to; see smartgw apps set --help"),
        ("apps suspned shop", "; did you mean suspend?"),
        ("apps remove shop", "; did you mean delete?"),
        ("api-keys delete bob", "; did you mean revoke?"),
        ("keys create bob", "; did you mean api-keys?"),
        ("domains verify a.test", "; did you mean check?"),
        ("apps ls", "; did you mean list?"),
        ("zones exprot x", "; did you mean export?"),
        (
            "hosts list --state healthy --endpont x",
            "arguments: --endpont; did you mean --endpoint?",
        ),
        ("invite gateway --cluster west", "--cluster; see smartgw invite gateway --help"),
        ("apps set shop --orgins x", "; did you mean --origins?"),
        ("hosts list --state unhelthy", "invalid value unhelthy; did you mean unhealthy?"),
        (
            "hosts show shop-1 shop-2",
            "too many arguments; see smartgw hosts show --help",
        ),
    ],
)
def test_typos_get_a_suggestion(words: str, expected: str) -> None:
    """The closest match is suggested, and usage errors exit with 2."""
    error = io.StringIO()
    with pytest.raises(SystemExit) as exc_info, contextlib.redirect_stderr(error):
        main.main(words.split())
    assert exc_info.value.code == 2
    message = error.getvalue()
    assert message.count("\n") == 1
    assert message.endswith(f"{expected}\n")
