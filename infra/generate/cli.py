"""Generates docs/reference/cli.md from the command declarations that also produce `--help`.

argparse's formatter is not used, because its output depends on the Python version and the terminal.
"""

import re
import textwrap
from argparse import SUPPRESS
from collections.abc import Iterator, Sequence
from itertools import groupby

from infra.generate.formatting import block, paragraphs, prose, table
from smartgw.cli.main import COMMANDS, SUBCOMMANDS, Group, _load
from smartgw.client.parser import COMMON_OPTIONS, JSON, Argument, Command

_CODE = re.compile(
    r"""(?<![\w/'"-])(?:
        --[a-z][a-z0-9-]*                      # an option
        | \$[A-Z_]+ | SMARTGW_[A-Z_*=0-9]+     # an environment variable
        | (?:https?|nats)://[^\s,;)]*[\w/]     # a URL
        | [a-z]+\.[a-z]+_[a-z_]+               # a setting
    )""",
    re.VERBOSE,
)


def common_options() -> str:
    """Render the options that most commands share."""
    return _options(_common_arguments())


def commands() -> str:
    """Render an overview by task, followed by every command in alphabetical order."""
    entries = {name: entry for name, entry in COMMANDS.items() if name != "worker"}
    parts = []
    for group in Group:
        rows = [
            (f"[`{name}`](#smartgw-{name})", entry.summary)
            for name, entry in entries.items()
            if entry.group is group
        ]
        if rows:
            parts += [
                f"### {group.value or 'Not listed in the help'}",
                table(("Command", "Description"), rows),
            ]
    for name in sorted(entries):
        parts += _command(f"smartgw {name}", entries[name].summary, _declaration(name))
    return paragraphs(parts)


def _declaration(name: str) -> Command:
    location = (COMMANDS | SUBCOMMANDS)[name].location
    return _load(location) if location else Command(epilog="", arguments=())


def _common_arguments() -> list[Argument]:
    return [
        argument
        for argument in _declaration("status").arguments
        if argument[0][0] in COMMON_OPTIONS
    ]


def _command(name: str, summary: str, command: Command) -> Iterator[str]:
    arguments = [item for item in command.arguments if item[1].get("help") != SUPPRESS]
    common = {settings["help"] for _, settings in _common_arguments()}
    if not common <= {settings.get("help") for _, settings in arguments}:
        # A command that accepts only some of the connection options lists them as its own.
        common = {JSON[1]["help"]}
    own = [item for item in arguments if item[1].get("help") not in common]
    yield f"{'#' * len(name.split())} {name}"
    yield _sentence(summary)
    yield block(_usage(name, command, own), "text")
    yield from _epilog(command.epilog)
    yield _options(own)
    for action_name, action in command.actions.items():
        yield from _command(f"{name} {action_name}", action.help, action)
    for path, entry in SUBCOMMANDS.items():
        if f"smartgw {path}".rpartition(" ")[0] == name:
            yield from _command(f"smartgw {path}", entry.summary, _declaration(path))


def _usage(name: str, command: Command, arguments: Sequence[Argument]) -> str:
    words = [name]
    if command.actions or not command.arguments:
        words.append("[ACTION]" if "list" in command.actions else "ACTION")
    words += [_syntax(item) for item in arguments if not _is_option(item)]
    words += [_syntax(item) for item in arguments if item[1].get("required")]
    return " ".join([*words, "[OPTIONS]"])


def _is_option(argument: Argument) -> bool:
    return argument[0][0].startswith("-")


def _syntax(argument: Argument) -> str:
    """Return how an argument is written, such as `--app APP` or `[FILE ...]`."""
    flags, settings = argument
    if settings.get("action") in ("store_true", "store_false", "store_const"):
        return ", ".join(flags)
    name: str = settings.get("metavar") or flags[0].lstrip("-").replace("-", "_").upper()
    if "choices" in settings and "metavar" not in settings:
        name = "|".join(map(str, settings["choices"]))
    if "|" in name:
        # GitHub and Zensical disagree on how to escape a pipe in a table's code span.
        name = "{" + name.replace("|", ",") + "}"
    repeated = {"?": f"[{name}]", "*": f"[{name} ...]", "+": f"{name} ..."}
    value = repeated.get(settings.get("nargs", ""), name)
    return f"{', '.join(flags)} {value}" if _is_option(argument) else value


def _options(arguments: Sequence[Argument]) -> str:
    rows = [
        (f"`{_syntax(item)}`", _sentence(item[1]["help"] % item[1]))
        for item in sorted(arguments, key=_is_option)
    ]
    return table(("Argument", "Description"), rows)


def _epilog(text: str) -> Iterator[str]:
    """Convert help text to paragraphs, with code blocks for the indented lines."""
    for paragraph in text.strip("\n").split("\n\n"):
        for indented, lines in groupby(paragraph.splitlines(), lambda line: line.startswith(" ")):
            content = textwrap.dedent("\n".join(lines)).strip()
            if indented:
                # An example's explanation becomes a comment, so that the line can be pasted.
                commented = re.sub(r"(smartgw .*?\S) {2,}(?=\S)", r"\1  # ", content)
                yield block(commented, "text")
            elif content:
                yield _sentence(content)


def _sentence(text: str) -> str:
    parts = text.split("`")
    parts[::2] = [_CODE.sub(r"`\g<0>`", part) for part in parts[::2]]
    marked = prose("`".join(parts))
    return marked[0].upper() + marked[1:] + ("" if marked.endswith((".", ":")) else ".")
