"""Loads a machine's settings, adds the shared ones, and reports all errors.

Each error has its location, cause and suggested fix. Possible secrets are never shown.
"""

import difflib
import errno
import json
import os
import re
import stat
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails, PydanticCustomError

from smartgw.base.redaction import hide_secrets
from smartgw.base.secrets import Reveal
from smartgw.base.source_lines import SourceLines
from smartgw.settings.gateway import Settings
from smartgw.settings.scope import flatten, nest, setting_scopes
from smartgw.settings.values import (
    REFUSED,
    FileRule,
    may_contain_credentials,
    readable_hint,
    refuse,
    shown,
)
from smartgw_hosts.shell import shell
from smartgw_hosts.spelling import parse_boolean
from smartgw_hosts.text import read_text

PREFIX = "SMARTGW_"
FILE_VARIABLE = "SMARTGW_CONFIG"
# Variables that a gateway may inherit but that are not settings: the config file path, the CLI's
# endpoint and token, the installer's options, the programs that the demo and tests start, and the
# options of `smartgw host` (except names that could be a misspelling of host_networks).
OTHER_VARIABLES = re.compile(
    r"SMARTGW_(CONFIG|CONTEXT|DIR|ENDPOINT|TOKEN(_FILE)?|INSTALL_DIR|COMPILE|NATIVE"
    r"|NATS_SERVER|VALKEY_SERVER|CHROMIUM|HOST_(?!NET)[A-Z0-9_]+)"
)
SHARED_SOURCE = "shared settings"
DOCS_HINT = "docs/reference/settings.md lists the settings"


@dataclass(frozen=True, slots=True)
class ConfigProblem:
    """An error in the configuration: its location, cause and suggested fix.

    `source` is the file or the environment variable. `key` is dotted. `line` counts from 1.
    """

    source: str
    key: str
    line: int | None
    fault: str
    fix: str

    def __post_init__(self) -> None:
        # Here instead of in `__str__`, because the fields are also reported as JSON.
        for name in ("key", "fault", "fix"):
            object.__setattr__(self, name, hide_secrets(getattr(self, name)))

    def __str__(self) -> str:
        """Return `file:line: key: fault; fix` on one line."""
        place = self.source if self.line is None else f"{self.source}:{self.line}"
        key = f" {self.key}:" if self.key else ""
        text = f"{place}:{key} {self.fault}; {self.fix}"
        # A key or file name may contain terminal control characters.
        return text if text.isprintable() else text.encode("unicode_escape").decode("ascii")


class ConfigError(Exception):
    """The configuration is invalid. `problems` lists all errors."""

    def __init__(self, problems: Sequence[ConfigProblem]) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = tuple(problems)


Key = tuple[str, ...]
type Place = tuple[str | int, ...]
"""A key that includes the 0-based index of each table in a list, such as ("auth", "issuer", 1,
"audience").
"""
type Fields = Mapping[Key, FieldInfo]


def load(
    model: type[Settings],
    path: Path | None,
    env: Mapping[str, str],
    *,
    thorough: bool = False,
    check_files: bool = True,
) -> Settings:
    """Load a machine's settings from its file and the `SMARTGW_*` variables in `env`.

    Args:
        model: The model of all settings, from `compose`.
        path: The file, or None to use SMARTGW_CONFIG if it is set. Relative paths in the file are
            resolved against the file's directory.
        env: The environment.
        thorough: Check the content of all files, ignoring `FileRule.check_limit`.
        check_files: Whether to check the files that the settings refer to.

    Raises:
        ConfigError: The configuration is invalid.
    """
    fields = dict(_fields(model))
    if path is None and env.get(FILE_VARIABLE):
        path = Path(env[FILE_VARIABLE])
    text = "" if path is None else _text(path)
    values = {} if path is None else _parsed(path, text)
    if path is not None:
        _anchor_paths(fields, values, path.parent)
    origins: dict[Key, str] = {}
    problems = list(_override(fields, values, env, origins))
    misplaced = _remove_shared(model, values)
    settings = None
    try:
        settings = model.model_validate(values)
    except ValidationError as error:
        found = error.errors(include_url=False)
    else:
        found = []
    lines = SourceLines(text)

    def problem(place: Place, fault: str, fix: str) -> ConfigProblem:
        key = _names(place)
        dotted = ".".join(key)
        for length in range(len(key), 0, -1):
            if key[:length] in origins:
                return ConfigProblem(
                    source=origins[key[:length]], key=dotted, line=None, fault=fault, fix=fix
                )
        line = lines.line_of_path(tuple(map(str, place)))
        return ConfigProblem(
            source=str(path) if path else "environment",
            key=dotted,
            line=line,
            fault=fault,
            fix=fix,
        )

    for key, value in misplaced.items():
        fix = f"remove it here, and run: {_set_command(key, value)}"
        problems.append(problem(_split(key), "is shared by all gateways", fix))
    problems += (problem(*error) for error in _explain_all(fields, found))
    if check_files:
        problems += (problem(*error) for error in _file_errors(fields, values, thorough=thorough))
    if problems or settings is None:
        problems.sort(key=lambda p: (p.line is None, p.line or 0))
        if path is None and not origins:
            fault = f"no --config FILE given, and {FILE_VARIABLE} is not set"
            fix = "pass a configuration file, or set the following with environment variables"
            problems.insert(
                0,
                ConfigProblem(source="configuration", key="", line=None, fault=fault, fix=fix),
            )
        raise ConfigError(problems) from None
    return settings


def combine(machine: Settings, shared: Mapping[str, Any], reveal: Reveal) -> Settings:
    """Return a machine's settings together with shared values, which are given by dotted key.

    Raises:
        ConfigError: A shared value is invalid, or this machine cannot honor it.
    """
    model = type(machine)
    problems = [*filter(None, (check_shared_key(model, key) for key in shared))]
    known = {key: value for key, value in shared.items() if setting_scopes(model).get(key)}
    try:
        settings = model.with_secrets(nest(explicit_values(machine) | known), reveal)
    except ValidationError as error:
        errors = _explain_all(dict(_fields(model)), error.errors(include_url=False), is_shared=True)
        problems += (
            ConfigProblem(SHARED_SOURCE, ".".join(_names(place)), None, fault, fix)
            for place, fault, fix in errors
        )
    if problems:
        raise ConfigError(problems)
    return settings


def explicit_values(settings: Settings) -> dict[str, Any]:
    """Return the values that were set explicitly, by dotted key."""
    return flatten(settings.model_dump(exclude_unset=True))


def check_shared_key(model: type[Settings], key: str) -> ConfigProblem | None:
    """Return why a dotted key is not that of a shared setting, or None if it is."""
    scopes = setting_scopes(model)
    if scopes.get(key):
        return None
    if key in scopes:
        fault = "describes one machine"
        fix = "set it in that machine's configuration file (smartgw.toml), and reload the gateway"
    elif members := [other for other in scopes if other.startswith(f"{key}.")]:
        fault = "is a table"
        fix = f"name one of its settings, such as {members[0]}"
    else:
        fault = "is not a known setting"
        near = difflib.get_close_matches(key, scopes, 1, 0.7)
        fix = f"did you mean {near[0]}?" if near else DOCS_HINT
    return ConfigProblem(SHARED_SOURCE, key, None, fault, fix)


def _remove_shared(model: type[Settings], tables: dict[str, Any]) -> dict[str, Any]:
    """Remove the shared settings from a file's tables, and return them by dotted key."""
    removed = {}
    for key, is_shared in setting_scopes(model).items():
        section, _, name = key.rpartition(".")
        table = tables.get(section) if section else tables
        if is_shared and isinstance(table, dict) and name in table:
            removed[key] = table.pop(name)
    return removed


def _set_command(key: str, value: object) -> str:
    """Return the command that stores a shared setting, without repeating a secret."""

    def redact(name: str, item: object) -> object:
        if isinstance(item, dict):
            return {inner: redact(inner, each) for inner, each in item.items()}
        if isinstance(item, list):
            return [redact(name, each) for each in item]
        is_private_url = name.endswith("url") and any(mark in str(item) for mark in "@?")
        if is_private_url or may_contain_credentials(item):
            return "URL"
        is_secret = name.endswith(("key", "secret", "token"))
        return "secret:NAME" if is_secret and not str(item).startswith("secret:") else item

    text = json.dumps(redact(key, value), default=str)
    return shell(t"smartgw config set {f'{key}={text}'}")


def _text(path: Path) -> str:
    """Return the file's text. Raises ConfigError."""

    def refused(fault: str, fix: str) -> ConfigError:
        return ConfigError(
            [ConfigProblem(source=str(path), key="", line=None, fault=fault, fix=fix)]
        )

    try:
        return read_text(path)
    except IsADirectoryError:
        raise refused("is a directory", f"name a file: {path / 'smartgw.toml'}") from None
    except FileNotFoundError:
        raise refused("does not exist", "pass an existing file to --config") from None
    except OSError as error:
        raise refused(*_unreadable(error)) from None
    except ValueError:
        raise refused("cannot be read: its name contains a NUL byte", readable_hint()) from None


def _unreadable(error: OSError) -> tuple[str, str]:
    """Return the message and suggested fix for an error of `read_text`."""
    if error.errno == errno.EILSEQ:
        return "is not UTF-8 text", "save it as UTF-8"
    if error.errno == errno.EFBIG:
        return f"is {error.strerror}", "check that this is the right file"
    return f"cannot be read: {error.strerror}", readable_hint()


def _parsed(path: Path, text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except RecursionError:
        fault, line = "is nested too deeply", None
    except ValueError as error:
        match = re.search(r" \(at (?:line (\d+), column \d+|end of document)\)$", str(error))
        fault = str(error)[: match.start()] if match else "contains a number that is too long"
        line = int(match[1]) if match and match[1] else None
        if match and line is None:
            line = text.count("\n") + 1
        # Parser errors mention character types and keys, but never values.
        fault = f"is not TOML: {fault}"
    fix = 'write [section] and key = value lines, text in "quotes", each key once'
    raise ConfigError([ConfigProblem(source=str(path), key="", line=line, fault=fault, fix=fix)])


def _anchor_paths(fields: Fields, values: dict[str, Any], folder: Path) -> None:
    """Resolve relative paths against the configuration file's directory."""
    for place, table in _paths(fields, values):
        name = str(place[-1])
        if table[name] and not _is_seed(table[name]):
            table[name] = os.path.join(folder, table[name])


def _override(
    fields: Fields, values: dict[str, Any], env: Mapping[str, str], origins: dict[Key, str]
) -> Iterator[ConfigProblem]:
    """Apply the variables in `env` to `values`, and yield errors for unknown variables.

    The variable that set each key is recorded in `origins`.
    """
    known = {
        PREFIX + "__".join(key).upper(): key
        for key, field in fields.items()
        if len(key) < 3 and _model(field) is not field.annotation
    }
    for name in sorted(env):
        if not name.startswith(PREFIX) or OTHER_VARIABLES.fullmatch(name):
            continue
        key = known.get(name.upper())
        if key is None:
            near = difflib.get_close_matches(name.upper(), known, 1, 0.7)
            fix = (
                f"did you mean {near[0]}? Otherwise, unset it" if near else f"unset it; {DOCS_HINT}"
            )
            yield ConfigProblem(
                source=name, key="", line=None, fault="is not a known setting", fix=fix
            )
            continue
        table = values
        for part in key[:-1]:
            table = table.setdefault(part, {})
        if isinstance(table, dict):
            table[key[-1]] = _from_variable(fields, key, env[name].strip())
            origins[key] = name


def _from_variable(fields: Fields, key: Key, text: str) -> object:
    """Parse an environment variable's value. Lists may be JSON or comma-separated."""
    kind = fields[key].annotation
    if str(kind).startswith("tuple"):
        if text.lstrip().startswith("["):
            try:
                return json.loads(text)
            except ValueError, RecursionError:
                return text
        return [part.strip() for part in text.split(",") if part.strip()]
    while inner := get_args(kind):  # unwrap Optional and Literal
        kind = inner[0]
    if kind is bool:
        with suppress(ValueError):
            return parse_boolean(text)
        return text
    if kind in (int, float) or isinstance(kind, int):
        try:
            return float(text) if kind is float else int(text)
        except ValueError:
            return text
    return text


def _file_errors(
    fields: Fields, values: dict[str, Any], *, thorough: bool
) -> Iterator[tuple[Place, str, str]]:
    """Yield errors for the files that the settings refer to, even if other settings are invalid."""
    paths = list(_paths(fields, values))
    counts = Counter(_names(place) for place, _ in paths)
    for place, table in paths:
        key = _names(place)
        path = table[key[-1]]
        rule = next((m for m in fields[key].metadata if isinstance(m, FileRule)), FileRule())
        if not path or "\0" in path:
            continue
        try:
            _check_path(path, rule)
            if rule.check and (thorough or not rule.check_limit or counts[key] <= rule.check_limit):
                rule.check(path, table)
        except PydanticCustomError as error:
            context = error.context or {}
            yield place, context["fault"], context["fix"]
        except OSError as error:
            fault, fix = _unreadable(error)
            yield place, f"{shown(path)} {fault}", fix


def _check_path(path: str, rule: FileRule) -> None:
    """Call `refuse` unless the path exists and has the type and permissions that
    `rule` requires.
    """
    if _is_seed(path):
        refuse(
            "contains a seed instead of a path",
            "put the seed into a file and write the file's path",
        )
    if may_contain_credentials(path):
        refuse("contains a URL instead of a path", "write a path on this machine")
    if rule.may_be_missing:
        _check_optional_path(Path(path), rule.may_be_missing)
        return
    try:
        mode = os.stat(path).st_mode
    except OSError as error:
        refuse(f"{shown(path)}: {error.strerror}", "use the path of an existing file")
    if not stat.S_ISREG(mode):
        refuse(f"{shown(path)} is not a file", "use the path of an existing file")
    if mode & 0o077 & ~rule.mode:
        refuse(
            f"{shown(path)} is accessible to other users",
            shell(t"run: chmod {format(rule.mode, 'o')} {path}"),
        )


def _check_optional_path(path: Path, kind: str) -> None:
    """Call `refuse` unless the path is a file or folder, according to `kind`, or can be created."""
    is_kind = stat.S_ISDIR if kind == "folder" else stat.S_ISREG
    try:
        if not is_kind(path.stat().st_mode):
            refuse(f"{shown(str(path))} is not a {kind}", f"use the path of a {kind}, or a new one")
    except FileNotFoundError:
        if not path.parent.is_dir():
            parent = str(path.parent)
            refuse(f"{shown(parent)}: no such folder", shell(t"run: mkdir -p {parent}"))
    except OSError as error:
        refuse(
            f"{shown(str(path))}: {error.strerror}",
            f"use the path of a {kind} that this user can access",
        )


def _is_seed(value: str) -> bool:
    return re.fullmatch(r"S[A-Z2-7]{40,}|smartgw-seed:.*", value.strip(), re.DOTALL) is not None


# Keys and their fields.


def _model(field: FieldInfo) -> type[BaseModel] | None:
    """Return the model of a section, or of the tables in an array such as `[[auth.issuer]]`."""
    kinds = (field.annotation, *get_args(field.annotation)[:1])
    return next((k for k in kinds if isinstance(k, type) and issubclass(k, BaseModel)), None)


def _fields(model: type[BaseModel], above: Key = ()) -> Iterator[tuple[Key, FieldInfo]]:
    """Yield each setting with its key. Tables and arrays of tables precede their fields."""
    for name, field in model.model_fields.items():
        key = (*above, name)
        yield key, field
        if inner := _model(field):
            yield from _fields(inner, key)


def _paths(
    fields: Fields, table: dict[str, Any], above: Place = ()
) -> Iterator[tuple[Place, dict[str, Any]]]:
    """Yield the location of each path setting, and the table that contains it."""
    for name, value in table.items():
        place = (*above, name)
        field = fields.get(_names(place))
        if isinstance(value, str) and field is not None and "Path" in str(field.annotation):
            yield place, table
        elif isinstance(value, dict) and field is not None:
            yield from _paths(fields, value, place)
        elif isinstance(value, list) and field is not None:
            for number, each in enumerate(value):
                if isinstance(each, dict):
                    yield from _paths(fields, each, (*place, number))


def _place(location: Sequence[int | str]) -> Place:
    """Convert a pydantic error location to a key, dropping the indexes into a list value."""
    place = tuple(location)
    for end, part in enumerate(place):
        if isinstance(part, int) and not isinstance(next(iter(place[end + 1 :]), None), str):
            return place[:end]
    return place


def _names(place: Place) -> Key:
    return tuple(part for part in place if isinstance(part, str))


def _split(dotted: str) -> Key:
    return tuple(dotted.split("."))


# Error messages.

# Describes the expected value for each pydantic error type prefix.
EXPECTED = {
    "string": "text",
    "tuple": "a list",
    "float": "a number",
    "int": "a whole number",
    "finite": "a number",
    "path": "a path",
    "model": "a table",
}


def _explain_all(
    fields: Fields, errors: Sequence[ErrorDetails], *, is_shared: bool = False
) -> Iterator[tuple[Place, str, str]]:
    """Yield the location, message and suggested fix of pydantic errors."""
    for item in errors:
        if item["type"] == "too_short" and item["input"]:
            continue  # a side effect of invalid list items, which are reported separately
        member = item.get("ctx", {}).get("member") if item["type"] == REFUSED else None
        place = _place((*item["loc"], *((member,) if member else ())))
        yield place, *_explain(fields, _names(place), item, is_shared=is_shared)


def _explain(fields: Fields, key: Key, error: ErrorDetails, *, is_shared: bool) -> tuple[str, str]:
    """Return the message and suggested fix for a pydantic error."""
    kind, value, context = error["type"], error["input"], error.get("ctx", {})
    if kind == REFUSED:
        return context["fault"], context["fix"]
    if kind == "extra_forbidden":
        return "is not a known setting", _nearest(fields, key)
    suggestion = _example(fields, key, is_shared=is_shared)
    # A URL may hold a password, and so may text that was meant to be a table.
    hidden = key[0] in ("nats", "redis") or (key in fields and _model(fields[key]) is not None)
    value_shown = "the value" if hidden else shown(value)
    if kind == "missing":
        return "is missing", suggestion
    if kind == "too_short":
        return "is empty", suggestion
    if kind == "literal_error":
        return (
            f"{value_shown} is not an allowed value",
            f"write {context['expected'].replace(chr(39), chr(34))}",
        )
    if kind == "greater_than":
        return f"{value_shown} is not greater than {context['gt']:g}", suggestion
    if kind == "greater_than_equal":
        return f"{value_shown} is below {context['ge']:g}", suggestion
    if kind == "less_than_equal":
        return f"{value_shown} is too large", f"use at most {context['le']}"
    expected = EXPECTED.get(kind.partition("_")[0], "a valid value")
    return f"{value_shown} is not {expected}", suggestion


def _nearest(fields: Fields, key: Key) -> str:
    """Suggest the known key that is most similar to an unknown key."""
    siblings = [k[-1] for k in fields if k[:-1] == key[:-1]]
    near = [(*key[:-1], name) for name in difflib.get_close_matches(key[-1], siblings, 1, 0.6)]
    # Otherwise, look for the same key in another table.
    near = near or [k for k in fields if k[-1] == key[-1]]
    if not near:
        return f"remove it; {DOCS_HINT}"
    return f"did you mean {'.'.join(near[0])}? Otherwise, remove it"


def _example(fields: Fields, key: Key, *, is_shared: bool) -> str:
    """Suggest a valid value for a key."""
    field = fields.get(key)
    if field is None:
        return f"write another value; {DOCS_HINT}"
    if model := _model(field):
        is_table = model is field.annotation
        if is_shared:
            table = '{KEY = "VALUE", ...}'
            return f"use a value like {table if is_table else f'[{table}]'}"
        if is_table:
            return f"write [{key[-1]}] with its keys below it"
        return f"write [[{'.'.join(key)}]] with its keys below it, once for each entry"
    value = field.examples[0] if field.examples else field.get_default()
    if is_shared:
        return f"use a value like {json.dumps(value)}"
    return f"write {key[-1]} = {json.dumps(value)}"
