"""`smartgw config`: shows the settings, and changes the shared ones."""

import argparse
import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from smartgw.client.client import action, connect, suggestion
from smartgw.client.edits import diff_lines
from smartgw.client.errors import CommandError
from smartgw.client.files import read_source
from smartgw.client.output import listing, print_result
from smartgw.client.parser import Command, argument
from smartgw.client.wait import WAIT_OPTIONS, connect_for_write, print_write_result
from smartgw.features.changes.cli.files import NOTE, read_references
from smartgw_hosts.shell import shell
from smartgw_hosts.spelling import parse_boolean

if TYPE_CHECKING:
    from smartgw.client.api_types import ChangedSetting, ChangedSettings

EXAMPLES = """\
Shared settings apply to all gateways, without a restart. Changing them needs the admin permission.
Settings that describe one machine, such as its addresses, are in that machine's smartgw.toml.

A value is TOML, JSON or plain text. Separate the items of a list with commas. @PATH stands for the
text of a file, and secret:NAME for a secret from `smartgw secrets create NAME --platform`.
KEY+=ITEM adds to a list, and KEY-=ITEM removes from it.

examples:
  smartgw config show
  smartgw config show timeouts
  smartgw config set rate_limits.requests=1200 --wait
  smartgw config set rollouts.require_rollout=rules,plugins rollouts.approvals=1
  smartgw config set upstream.tls_ca=@ca.pem
  smartgw config set 'auth.issuer=[{issuer = "https://id.example.com"}]'
  smartgw config set --file settings.toml
  smartgw config unset rate_limits.requests
"""

PATH: Final = "/api/v3/settings"
_MAX_VALUE_WIDTH: Final = 56
_ARRAY_OR_TABLE: Final = re.compile(r"\s*(\{|\[(?![0-9a-fA-F]*:))")  # but not [::1]:53
_TOML_PREFIX: Final = "value = "
_TOML_POSITION: Final = re.compile(r" \(at (?:line (\d+), column (\d+)|end of document)\)$")


def _is_under(key: str, prefix: str) -> bool:
    return f"{key}.".startswith(f"{prefix}.")


def _show(args: argparse.Namespace) -> int:
    result = connect(args).get(PATH)
    settings = result["settings"]
    if args.key is not None:
        keys = [item["key"] for item in settings]
        keys += [key.partition(".")[0] for key in keys]
        settings = [item for item in settings if _is_under(item["key"], args.key)]
        if not settings:
            raise CommandError(f"{args.key} is not a known setting{suggestion(args.key, keys)}")
    elif not args.all:
        settings = [item for item in settings if item["source"] != "default"]
    if args.export:
        shared = {item["key"]: item["value"] for item in settings if item["source"] == "shared"}
        print(json.dumps({"settings": _escape(shared)}, indent=2))
        return 0
    if [item["key"] for item in settings] == [args.key]:
        lines = [f"{args.key} = {json.dumps(settings[0]['value'])}  ({settings[0]['source']})"]
    else:
        rows = [(item["key"], item["source"], _brief(item["value"])) for item in settings]
        lines = [*listing(("SETTING", "SOURCE", "VALUE"), rows, "no settings")]
    lines += (f"not applied: {error}" for error in result["errors"])
    return print_result(args, result | {"settings": settings}, "\n".join(lines))


def _escape(value: Any) -> Any:
    """Keep `read_references` from mistaking text that starts with @ for a path."""
    if isinstance(value, dict):
        return {name: _escape(item) for name, item in value.items()}
    if isinstance(value, list):
        return [*map(_escape, value)]
    return f"@{value}" if isinstance(value, str) and value.startswith("@") else value


def _set(args: argparse.Namespace) -> int:
    if not args.values and args.file is None:
        args.usage_error("pass KEY=VALUE or --file")
    if not all("=" in pair for pair in args.values):
        args.usage_error("write each setting as KEY=VALUE, without spaces around the equals sign")
    values = {}
    if args.file is not None:
        content, _ = read_source(args.file)
        if content.keys() == {"settings"} and isinstance(content["settings"], dict):
            content = content["settings"]  # a file for `smartgw apply`
        values = read_references(content, Path(args.file).parent)
    types = {item["key"]: item["type"] for item in connect(args).get(PATH)["settings"]}
    edits: dict[str, dict[str, list[Any]]] = {"+": {}, "-": {}}
    for pair in args.values:
        key, _, text = pair.partition("=")
        if key[-1:] in edits:
            items = read_references(parse_value(key[:-1], text, "list"), Path())
            edited = edits[key[-1]].setdefault(key[:-1], [])
            edited += items if isinstance(items, list) else [items]
        else:
            values[key] = read_references(parse_value(key, text, types.get(key)), Path())
    return _change(args, values, add=edits["+"], remove=edits["-"])


def parse_value(key: str, text: str, kind: str | None) -> object:
    """Parse a value from the command line. `kind` is the setting's `type` in the API.

    Raises:
        CommandError: The value starts like an array or a table, but has a syntax error.
    """
    if kind != "text" and _ARRAY_OR_TABLE.match(text):
        return _parse_array_or_table(key, text)
    if kind == "boolean":
        with suppress(ValueError):
            return parse_boolean(text)
    if kind == "list":
        return [item.strip() for item in text.split(",") if item.strip()]
    if kind != "text" or text.startswith(('"', "'")):
        with suppress(ValueError):
            return json.loads(text)
        with suppress(ValueError):
            return tomllib.loads(_TOML_PREFIX + text)["value"]
    return text


def _parse_array_or_table(key: str, text: str) -> object:
    """Parse JSON or TOML. The error does not repeat the text, which may contain a secret."""
    try:
        return json.loads(text)
    except json.JSONDecodeError as error:
        json_error = error
    try:
        return tomllib.loads(_TOML_PREFIX + text)["value"]
    except tomllib.TOMLDecodeError as error:
        reason, line, column = _TOML_POSITION.split(str(error))[:3]
    if line is None:
        position = (text.count("\n") + 1, len(text.rpartition("\n")[2]) + 1)
    else:
        position = (int(line), int(column) - (len(_TOML_PREFIX) if line == "1" else 0))
    language = "TOML"
    # The parser that got further is the one for which the text was written.
    if (json_position := (json_error.lineno, json_error.colno)) > position:
        language, reason, position = "JSON", json_error.msg, json_position
    raise CommandError(
        f"the value of {key} is not valid {language}: {reason} (at line {position[0]}, column "
        f"{position[1]}); check the commas, quotes and brackets there"
    )


def _unset(args: argparse.Namespace) -> int:
    settings = connect(args).get(PATH)["settings"]
    shared = [item["key"] for item in settings if item["scope"] == "shared"]
    keys = []
    for name in args.keys:
        keys += [key for key in shared if _is_under(key, name)] or [name]
    return _change(args, dict.fromkeys(keys))


def _change(args: argparse.Namespace, values: Mapping[str, Any], **edits: object) -> int:
    api, query = connect_for_write(args)
    # TOML has dates, which JSON lacks.
    body = json.dumps({"settings": values, "note": args.note or "", **edits}, default=str).encode()
    headers = {"Content-Type": "application/json"}
    result: ChangedSettings = api.result(api.request("PATCH", PATH + query, body, headers))
    lines = [line for item in result["changed"] for line in _describe(item)]
    summary = shell(t"To undo this change, run: smartgw rollback {result['generation']}")
    return print_write_result(args, result, [*lines, summary] if lines else ["nothing to change"])


def _describe(changed: ChangedSetting) -> Iterator[str]:
    def effective(value: object) -> str:
        if value is None and changed["default"] is not None:
            return f"{_brief(changed['default'])} (default)"
        return _brief(value)

    yield f"{changed['key']}: {effective(changed['before'])} -> {effective(changed['after'])}"
    values = changed["before"], changed["after"]
    if any(isinstance(value, list) and _brief(value).endswith("...") for value in values):
        yield from diff_lines(changed["key"], *values)


def _brief(value: object) -> str:
    text = "(unset)" if value is None else json.dumps(value)
    return text if len(text) <= _MAX_VALUE_WIDTH else f"{text[: _MAX_VALUE_WIDTH - 3]}..."


COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "show": action(
            "show the settings that are set, and where each one comes from",
            argument("key", metavar="KEY", nargs="?", help="show only this setting or table"),
            argument("--all", action="store_true", help="include the defaults"),
            argument(
                "--export",
                action="store_true",
                help="print the shared settings as a file for smartgw apply",
            ),
            run=_show,
        ),
        "set": action(
            "change shared settings on all gateways",
            argument("values", metavar="KEY=VALUE", nargs="*", help="settings to change"),
            argument("--file", metavar="FILE", help="TOML or JSON file with settings to change"),
            NOTE,
            *WAIT_OPTIONS,
            run=_set,
        ),
        "unset": action(
            "restore the defaults of shared settings",
            argument("keys", metavar="KEY", nargs="+", help="settings or tables"),
            NOTE,
            *WAIT_OPTIONS,
            run=_unset,
        ),
    },
)
