"""Argument parsing and help output for all commands.

Help fits in 80 columns and lists command-specific options first. An error is one line that suggests
what to type instead.
"""

import argparse
import re
import shutil
import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple, NoReturn

from smartgw.client.output import WIDTH, print_error
from smartgw.client.suggest import did_you_mean, nearest
from smartgw_hosts.protocol.addresses import Address, AddressRefused, parse_address, quote_url
from smartgw_hosts.protocol.ids import check_cluster_id, check_id
from smartgw_hosts.spelling import parse_boolean

_LEADING_OPTIONS = ("--context", "--endpoint", "--token-file", "--token", "--dir", "--json")
COMMON_OPTIONS = (*_LEADING_OPTIONS, "--help")
"""Options shared by several commands. They are listed last in the help."""


_ADVICE = {
    "apps rename": "an app keeps its ID; to change its URL, run: smartgw apps set APP --label NAME",
    "expose": "to publish an app, run: smartgw host PORT",
    "http": "to publish an app, run: smartgw host PORT",
    "logs": "for requests, run `smartgw requests`; for the gateway's log: journalctl -u smartgw",
    "restart": "to restart this gateway without dropping connections, run: smartgw upgrade",
    "stop": "for an app, run `smartgw apps suspend APP`; for this gateway: systemctl stop smartgw",
    "uninstall": "for a host, run `smartgw host --uninstall ID`; for everything: "
    "/opt/smartgw/install --uninstall",
    "users": "people and their passwords belong to policies; see smartgw policies --help",
}
"""What to do instead of the commands that people know from other tools."""
_DESTRUCTIVE = frozenset(
    {"abort", "delete", "drain", "leave", "remove", "restore", "retire", "revoke", "rollback"}
    | {"rotate", "suspend", "unset"}
)
"""Commands that are never suggested merely because they resemble the word that was typed."""

_LINE_PREFIX = re.compile(r" *(?:\d+\. )?")
_SHORT_ADDRESS = re.compile(r"(?:(?P<host>[a-z0-9.-]{0,80}):)?(?P<port>[0-9]{2,5})")
_OPTION_NAME = re.compile(r"-[A-Za-z]|--?[a-z][a-z_-]*[0-9]?")
_COMMAND = re.compile(r"smartgw |[A-Z_]+=|--")


Argument = tuple[tuple[str, ...], dict[str, Any]]
"""The arguments for `add_argument`."""


Handler = Callable[[argparse.Namespace], int]
"""Runs a command or action and returns its exit code. Raises CommandError."""


class Command(NamedTuple):
    """A command, or one of its actions.

    Attributes:
        epilog: The explanation and examples at the end of `--help`.
        arguments: The positional arguments and options.
        run: The handler. An action without a handler uses its command's.
        actions: The subcommands. If there is one named "list", it is the default.
        help: The one-line summary of an action. A command's summary is in `COMMANDS`.
        defaults: Values for attributes of the parsed arguments that no option sets.
    """

    epilog: str = ""
    arguments: Sequence[Argument] = ()
    run: Handler | None = None
    actions: Mapping[str, Command] = {}
    help: str = ""
    defaults: Mapping[str, Any] = {}


def argument(*flags: str, **settings: Any) -> Argument:
    """Describe a command-line argument, using the same parameters as `add_argument`.

    Arguments with the same `one_of` value are mutually exclusive. A `note` is a paragraph for the
    end of the help.
    """
    if settings.get("choices") == ("yes", "no"):
        settings["type"] = yes_or_no
    return flags, settings


JSON = argument("--json", action="store_true", help="print JSON instead of text")


def argument_type[T](check: Callable[[str], T]) -> Callable[[str], T]:
    """Wrap a parsing function as an argparse type that preserves ValueError messages."""

    def convert(text: str) -> T:
        try:
            return check(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


def yes_or_no(text: str) -> str:
    """An argparse type for the choices `yes` and `no`, which accepts their other spellings."""
    return "yes" if argument_type(parse_boolean)(text) else "no"


def address(text: str) -> Address:
    """Parse an address given on the command line. Raises ValueError if it is invalid."""
    try:
        return parse_address(text)
    except AddressRefused as error:
        hint = ""
        if short := _SHORT_ADDRESS.fullmatch(text):
            scheme = "https" if short["port"].endswith("443") else "http"
            with suppress(AddressRefused):
                full_address = parse_address(
                    f"{scheme}://{short['host'] or '127.0.0.1'}:{short['port']}"
                )
                hint = f"; did you mean {full_address}?"
        raise ValueError(f"{quote_url(text)} {error}{hint}") from None


def app_address(text: str) -> Address:
    """Parse the address of a local app. Raises ValueError unless it is an http:// URL."""
    parsed = address(text)
    if parsed.scheme != "http":
        raise ValueError(f"{text[:80]!a}: the app address must be an http:// URL on this machine")
    return parsed


def int_in_range(low: int, high: int) -> Callable[[str], int]:
    """Return an argparse type that accepts an integer from `low` to `high`, inclusive."""

    def number(text: str) -> int:
        if not (text.isascii() and text.isdigit() and low <= int(text) <= high):
            raise argparse.ArgumentTypeError(f"{text!r} is not a number from {low} to {high}")
        return int(text)

    return number


class Parser(argparse.ArgumentParser):
    """A node in the tree of commands.

    Only the selected command parses options, so the common ones may also precede its name. Unlike
    with argparse's subparsers, a command can have both subcommands and positional arguments.

    Attributes:
        summary: A one-line description, without a final period.
        loader: Imports the command's declaration. It is not called until the command is needed.
        listed: Whether help, errors and shell completion mention the command.
        subcommands: The children by name. Complete only after `load`.
    """

    def __init__(self, prog: str, summary: str = "", parent: Parser | None = None) -> None:
        self.summary = summary[:1].upper() + summary[1:]
        super().__init__(
            prog,
            description=f"{self.summary}.",
            formatter_class=_Formatter,
            add_help=False,
            allow_abbrev=False,
        )
        self.loader: Callable[[], Command] | None = None
        self.listed = True
        self.subcommands: dict[str, Parser] = {}
        self._root: Parser = parent._root if parent else self
        self._is_group = True
        self._common = self.add_argument_group("common options")
        self._one_of = defaultdict[str, Any](self.add_mutually_exclusive_group)
        self.add_argument("-h", "--help", action="help", help="show this help and exit")

    def load(self) -> None:
        """Import the command, if necessary. Raises ModuleNotFoundError if it needs an extra."""
        if self.loader is not None:
            self._configure(self.loader())
            self.loader = None

    def _configure(self, command: Command) -> None:
        self.epilog = command.epilog
        self._is_group = bool(command.actions)
        self.set_defaults(
            run=command.run or self.get_default("run"), usage_error=self.error, **command.defaults
        )
        for flags, settings in command.arguments:
            self.add_argument(*flags, **settings)
        actions = {}
        for name, action in command.actions.items():
            actions[name] = Parser(f"{self.prog} {name}", action.help, self)
            actions[name].set_defaults(**self._defaults | {"action": name})
            actions[name]._configure(action)
        self.subcommands = actions | self.subcommands

    def walk(self) -> Iterator[Parser]:
        """Load and yield this command and all below it. Those that need an extra stay empty."""
        with suppress(ModuleNotFoundError):
            self.load()
        yield self
        for child in self.subcommands.values():
            yield from child.walk()

    def select(self, words: Sequence[str]) -> tuple[Parser, list[str]] | None:
        """Return the subcommand that `words` select and its arguments, or None for this command."""
        index = 0
        while index < len(words) and words[index].partition("=")[0] in _LEADING_OPTIONS:
            index += 1 if words[index] == "--json" or "=" in words[index] else 2
        word = words[index] if index < len(words) else ""
        if word not in self.subcommands:
            self.load()
        if word in self.subcommands:
            return self.subcommands[word], [*words[:index], *words[index + 1 :]]
        if word == "help" and self._is_group:
            return self, [*words[index + 1 :], "--help"]
        if not self.subcommands or word in ("-h", "--help"):
            return None
        if self._get_positional_actions() and not nearest(word, self.subcommands, cutoff=0.75):
            return None
        if word and not word.startswith("-"):
            self.error(f"unknown command {word}; {self._advice(word)}")
        if not self._is_group:
            return None
        if "list" not in self.subcommands:
            self.error(f"missing command; choose from {', '.join(self._listed())}")
        return self.subcommands["list"], list(words)

    def _listed(self) -> list[str]:
        return [name for name, child in self.subcommands.items() if child.listed]

    def _advice(self, word: str) -> str:
        """Say what to type instead of an unknown command."""
        typed = f"{self.prog} {word}".removeprefix(f"{self._root.prog} ")
        if typed in _ADVICE:
            return _ADVICE[typed]
        others = self.walk() if self is self._root else self._root.subcommands.values()
        places = [
            other.prog for other in others if other.listed and other.prog.endswith(f" {word}")
        ]
        if places and self is self._root:
            return f"did you mean {' or '.join(places)}?"
        if match := nearest(word, self._listed(), cutoff=0.75, risky=_DESTRUCTIVE):
            return f"did you mean {match}?"
        if places:
            return f"did you mean {places[0]}?"
        if self is self._root:
            return f"see {self.prog} --help"
        return f"choose from {', '.join(self._listed())}"

    def add_argument(self, *flags: str, **settings: Any) -> argparse.Action:
        if note := settings.pop("note", ""):
            self.epilog = f"{self.epilog}\n\n{note}"
        if flags and flags[-1] in COMMON_OPTIONS:
            return self._common.add_argument(*flags, **settings)
        if group := settings.pop("one_of", ""):
            added: argparse.Action = self._one_of[group].add_argument(*flags, **settings)
            return added
        return super().add_argument(*flags, **settings)

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        self._common._group_actions.sort(key=_option_sort_key)
        formatter = formatter or self._get_formatter()
        if self._is_group:
            formatter.add_usage("%(prog)s COMMAND [OPTIONS]", (), ())
        else:
            shown = [item for item in self._actions if item.required or not item.option_strings]
            formatter._prog += " [OPTIONS]"
            formatter.add_usage(None, shown, ())
        formatter.add_text(self.description)
        commands = [
            argparse.Action([], name, help=self.subcommands[name].summary)
            for name in self._listed()
        ]
        groups = [(group.title, group._group_actions) for group in self._action_groups]
        for title, actions in [("commands", commands), *groups]:
            formatter.start_section(title)
            formatter.add_arguments(actions)
            formatter.end_section()
        formatter.add_text(self.epilog)
        return formatter.format_help()

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Let the selected command parse the arguments, and reject those that it does not know."""
        if selected := self.select(args):
            child, words = selected
            return child.parse_known_args(words, namespace)
        parsed, unknown = super().parse_known_args(args, namespace)
        if unknown:
            self.error(self._describe_unknown(unknown[0].partition("=")[0]))
        return parsed, unknown

    def _describe_unknown(self, word: str) -> str:
        """Describe an unknown argument. Only an option is quoted: the rest may be a password."""
        see_help = f"; see {self.prog} --help"
        if not _OPTION_NAME.fullmatch(word):
            return f"too many arguments{see_help}"
        shown = [action for action in self._actions if action.help != argparse.SUPPRESS]
        options = [flag for action in shown for flag in action.option_strings[-1:]]
        advice = did_you_mean(word, [*options, *self._listed()])
        return f"unrecognized arguments: {word}{advice or see_help}"

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        if action.choices is None or value in action.choices:
            return
        choices = [str(choice) for choice in action.choices]
        advice = did_you_mean(str(value), choices) or f"; choose from {', '.join(choices)}"
        raise argparse.ArgumentError(action, f"invalid value {value}{advice}")

    def error(self, message: str) -> NoReturn:
        print_error(self.prog, f"error: {message}")
        raise SystemExit(2)


def _option_sort_key(action: argparse.Action) -> int:
    """Return a sort key that puts command-specific options before common options."""
    flag = action.option_strings[-1] if action.option_strings else ""
    return COMMON_OPTIONS.index(flag) + 1 if flag in COMMON_OPTIONS else 0


class _Formatter(argparse.RawDescriptionHelpFormatter):
    """A help formatter that wraps prose and preserves indented lines that fit."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, width=min(WIDTH, shutil.get_terminal_size().columns))

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return "\n".join(_fill_lines(text.splitlines(), width))


def _fill_lines(lines: Sequence[str], width: int) -> Iterator[str]:
    for is_prose, group in groupby(lines, lambda line: line[:1] not in ("", " ")):
        if is_prose:
            yield from textwrap.wrap(" ".join(group), width, break_on_hyphens=False)
            continue
        for line in group:
            yield from [line] if len(line) <= width else _wrap_example(line, width)


def _wrap_example(line: str, width: int) -> Iterator[str]:
    """Wrap an indented help line, using backslashes so that commands can still be pasted."""
    start = _LINE_PREFIX.match(line)
    assert start is not None
    indent = " " * start.end()
    if not _COMMAND.match(line, start.end()):
        yield from textwrap.wrap(line, width, subsequent_indent=indent, break_on_hyphens=False)
        return
    command, *descriptions = re.split(r"\s{3,}(?=\S)", line[start.end() :], maxsplit=1)
    # Keep each option on the same line as its value.
    joined = re.sub(r"(--[\w-]+) (?=[^-])", "\\1\xa0", command)
    *parts, last = textwrap.wrap(
        start[0] + joined, width - 2, subsequent_indent=f"{indent}  ", break_on_hyphens=False
    )
    yield from (f"{part} \\".replace("\xa0", " ") for part in parts)
    yield last.replace("\xa0", " ")
    yield from (f"{indent}    {text}" for text in descriptions)


check_host = partial(check_id, "host id")
check_cluster = check_cluster_id


def key_value(text: str) -> tuple[str, str]:
    """Parse a `KEY=VALUE` argument. Raises ValueError."""
    key, equals, value = text.partition("=")
    if not equals:
        raise ValueError(f"{text!r} is not KEY=VALUE")
    return key, value
