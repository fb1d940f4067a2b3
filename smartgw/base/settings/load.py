"""Loads settings from a TOML file and the environment, and reports all errors (contract 11.5).

Each error has its place, its reason and its remedy. Possible secrets are never shown.
"""

import difflib
import json
import os
import re
import shlex
import stat
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from smartgw.base.settings.core import Settings
from smartgw.base.settings.values import REFUSED, shown, split_host_port
from smartgw.features.dns.settings import tsig_secret
from smartgw_hosts import keyfile

__all__ = ["ConfigError", "ConfigProblem", "Settings", "load", "split_host_port"]

PREFIX = "SMARTGW_"
FILE_VARIABLE = "SMARTGW_CONFIG"
# Not settings, but names that a gateway may inherit: its file, the gateway that commands ask and
# the token that they show, the programs that demo and tests start, and the options of `smartgw
# host` (all but what may be a misspelt host_networks).
OTHER_VARIABLES = re.compile(
    r"SMARTGW_(CONFIG|ENDPOINT|TOKEN(_FILE)?|NATIVE|NATS_SERVER|VALKEY_SERVER|CHROMIUM|HOST_(?!NET)[A-Z0-9_]+)"
)
MAX_FILE_BYTES = 1 << 20
_TSIG_KEY = ("dns", "secondary", "key_file")
_SECRETS = {
    _TSIG_KEY: 0o600,
    ("bus", "nkey_seed_file"): 0o600,
    ("store", "password_file"): 0o600,
    ("state", "token_file"): 0o600,
    ("state", "cert_file"): 0o640,
    ("certs", "external_accounts", "key_file"): 0o600,
    ("certs", "dns_updates", "key_file"): 0o600,
    # Systems have a group of programs that may read these.
    ("certs", "files", "key"): 0o640,
}
"""Files with secrets, and the widest mode that each may have."""
_FEW_CERTIFICATES = 100
"""Up to which the content of all is checked at a start."""
_CERTIFICATE = ("certs", "files", "certificate")
_SEEDS = (("identity", "seed_file"), ("vault", "key_file"), ("vault", "second_key_file"))
# Files and folders that may come later: the gateway makes them, or starts without (11.2).
MADE_BY_US: dict[tuple[str, ...], Callable[[int], bool]] = {
    ("state", "dir"): stat.S_ISDIR,
    ("discovery", "record"): stat.S_ISREG,
    ("peers", "file"): stat.S_ISREG,
    ("plugins", "dir"): stat.S_ISDIR,  # the operator may make it later
}
LISTED = "docs/configuration.md lists the settings"


@dataclass(frozen=True, slots=True)
class ConfigProblem:
    """An error in the configuration: its place, its reason and its remedy.

    `source` is the file or the environment variable. `key` is dotted. `line` counts from 1.
    """

    source: str
    key: str
    line: int | None
    fault: str
    remedy: str

    def __str__(self) -> str:
        """Return `file:line: key: fault; remedy` on one line."""
        place = self.source if self.line is None else f"{self.source}:{self.line}"
        key = f" {self.key}:" if self.key else ""
        text = f"{place}:{key} {self.fault}; {self.remedy}"
        # A key or a file name may hold what a terminal would obey.
        return text if text.isprintable() else text.encode("unicode_escape").decode("ascii")


class ConfigError(Exception):
    """An invalid configuration. `problems` has all errors."""

    def __init__(self, problems: Sequence[ConfigProblem]) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = tuple(problems)


Key = tuple[str, ...]
Place = tuple[str | int, ...]
"""A key with the number, from 0, of each table of a list: ("auth", "issuer", 1, "audience")."""


def load(path: Path | None, env: Mapping[str, str], *, thorough: bool = False) -> Settings:
    """Return the settings of a file, overridden by `SMARTGW_*` variables of `env`.

    `path` None: use the file in SMARTGW_CONFIG, or no file. Relative paths start at the file's
    folder. `thorough`: check the content of all certificates, however many. Any invalid content
    raises ConfigError.
    """
    if path is None and env.get(FILE_VARIABLE):
        path = Path(env[FILE_VARIABLE])
    text = "" if path is None else _text(path)
    values = {} if path is None else _parsed(path, text)
    if path is not None:
        _anchor_paths(values, path.parent)
    origins: dict[Key, str] = {}
    problems = list(_override(values, env, origins))
    settings = None
    try:
        settings = Settings.model_validate(values)
    except ValidationError as error:
        found = error.errors(include_url=False)
    else:
        found = []
    lines: dict[Place, int] = {}

    def problem(place: Place, fault: str, remedy: str) -> ConfigProblem:
        key = _names(place)
        dotted = ".".join(key)
        for length in range(len(key), 0, -1):
            if key[:length] in origins:
                return ConfigProblem(
                    source=origins[key[:length]], key=dotted, line=None, fault=fault, remedy=remedy
                )
        lines.update(() if lines else _lines(text))
        heads = (place[:length] for length in range(len(place), 0, -1))
        line = next((lines[head] for head in heads if head in lines), None)
        return ConfigProblem(
            source=str(path) if path else "environment",
            key=dotted,
            line=line,
            fault=fault,
            remedy=remedy,
        )

    for item in found:
        if item["type"] == "too_short" and item["input"]:
            continue  # pydantic counts the valid members only; the others have their own line
        member = item.get("ctx", {}).get("member") if item["type"] == REFUSED else None
        place = _place((*item["loc"], *((member,) if member else ())))
        problems.append(problem(place, *_explain(_names(place), item)))
    for place, fault, remedy in _file_faults(values, thorough=thorough):
        problems.append(problem(place, fault, remedy))
    if problems or settings is None:
        problems.sort(key=lambda p: (p.line is None, p.line or 0))
        if path is None and not origins:
            fault = f"no --config FILE given, and {FILE_VARIABLE} is not set"
            remedy = "name the file, or set what follows by variables"
            problems.insert(
                0,
                ConfigProblem(
                    source="configuration", key="", line=None, fault=fault, remedy=remedy
                ),
            )
        raise ConfigError(problems) from None
    return settings


def _text(path: Path) -> str:
    """Return the file's text. Raises ConfigError."""

    def refused(fault: str, remedy: str) -> ConfigError:
        return ConfigError(
            [ConfigProblem(source=str(path), key="", line=None, fault=fault, remedy=remedy)]
        )

    try:
        if path.is_dir():
            raise refused("is a directory", f"name a file: {path / 'smartgw.toml'}")
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        raise refused("does not exist", "name an existing file with --config") from None
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "its name holds a NUL"
        raise refused(f"cannot be read: {reason}", "make it readable for this user") from None
    if len(data) > MAX_FILE_BYTES:
        raise refused("is larger than 1 MiB", "name the configuration file, not another")
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            [
                ConfigProblem(
                    source=str(path),
                    key="",
                    line=line,
                    fault="is not UTF-8",
                    remedy="save the file as UTF-8 text",
                )
            ]
        ) from None


def _parsed(path: Path, text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except RecursionError:
        fault, line = "is nested too deeply", None
    except ValueError as error:
        match = re.search(r" \(at (?:line (\d+), column \d+|end of document)\)$", str(error))
        fault = str(error)[: match.start()] if match else "holds a number that is too long"
        line = int(match[1]) if match and match[1] else None
        if match and line is None:
            line = text.count("\n") + 1
        # The parser's words name a kind of character or a key, never a value.
        fault = f"is not TOML: {fault}"
    remedy = 'write [section] and key = value lines, text in "quotes", each key once'
    raise ConfigError(
        [ConfigProblem(source=str(path), key="", line=line, fault=fault, remedy=remedy)]
    )


def _anchor_paths(values: dict[str, Any], folder: Path) -> None:
    """Make the relative paths of the file start at its folder."""
    for place, table in _paths(values):
        name = str(place[-1])
        if table[name] and not _is_seed(table[name]):
            table[name] = os.path.join(folder, table[name])


def _override(
    values: dict[str, Any], env: Mapping[str, str], origins: dict[Key, str]
) -> Iterator[ConfigProblem]:
    """Apply the variables of `env` to `values`, and yield errors for unknown names.

    `origins` gets the variable of each key.
    """
    known = {
        PREFIX + "__".join(key).upper(): key
        for key, field in _FIELDS.items()
        if len(key) < 3 and _model(field) is not field.annotation
    }
    for name in sorted(env):
        if not name.startswith(PREFIX) or OTHER_VARIABLES.fullmatch(name):
            continue
        key = known.get(name.upper())
        if key is None:
            near = difflib.get_close_matches(name.upper(), known, 1, 0.7)
            remedy = f"did you mean {near[0]}? else unset it" if near else f"unset it; {LISTED}"
            yield ConfigProblem(
                source=name, key="", line=None, fault="is no setting", remedy=remedy
            )
            continue
        table = values
        for part in key[:-1]:
            table = table.setdefault(part, {})
        if isinstance(table, dict):
            table[key[-1]] = _from_variable(key, env[name])
            origins[key] = name


def _from_variable(key: Key, text: str) -> object:
    """Return the value of a variable. Lists are JSON or separated by commas."""
    kind = _FIELDS[key].annotation
    if str(kind).startswith("tuple"):
        if text.lstrip().startswith("["):
            try:
                return json.loads(text)
            except (ValueError, RecursionError):
                return text
        return [part.strip() for part in text.split(",") if part.strip()]
    while inner := get_args(kind):  # of what is optional, or one of some values
        kind = inner[0]
    if kind in (int, float) or isinstance(kind, int):
        try:
            return float(text) if kind is float else int(text)
        except ValueError:
            return text
    return text


def _file_faults(values: dict[str, Any], *, thorough: bool) -> Iterator[tuple[Place, str, str]]:
    """Yield the errors of the files that the settings name, even if other settings are invalid."""
    paths = tuple(_paths(values))
    certificates = sum(_names(place) == _CERTIFICATE for place, _ in paths)
    # With many, a fault of one must not keep the others from being served.
    thorough = thorough or certificates <= _FEW_CERTIFICATES
    for place, table in paths:
        key, value = _names(place), table[str(place[-1])]
        if not value or "\0" in value:
            continue
        if _is_seed(value):
            yield place, "holds a seed itself", "put the seed into a file and write the file's path"
            continue
        if key in MADE_BY_US:
            yield from ((place, *fault) for fault in _place_faults(key, Path(value)))
            continue
        try:
            mode = os.stat(value).st_mode
        except OSError as error:
            remedy = "write the path of an existing file"
            if key == ("trust", "file") and isinstance(error, FileNotFoundError):
                remedy = "create it, an empty one will do; add what `smartgw keygen` prints"
            yield place, f"{shown(value)}: {error.strerror}", remedy
            continue
        if not stat.S_ISREG(mode):
            yield place, f"{shown(value)} is not a file", "write the path of an existing file"
        elif key in _SECRETS and mode & 0o077 & ~_SECRETS[key]:
            remedy = f"run: chmod {_SECRETS[key]:o} {shlex.quote(value)}"
            yield place, f"{shown(value)} is open to others", remedy
        elif key == ("bus", "nkey_seed_file"):
            if not _holds_a_seed(Path(value)):
                remedy = "write the one line that `nk -gen user` prints, beginning with SU"
                yield place, f"{shown(value)} does not hold the seed of a NATS user", remedy
        elif key == _CERTIFICATE:
            faults = _certificate_faults(table) if thorough else ()
            yield from ((place, *fault) for fault in faults)
        elif key == ("auth", "issuer", "jwks_file"):
            yield from ((place, *fault) for fault in _key_set_faults(Path(value)))
        elif key == _TSIG_KEY:
            try:
                tsig_secret(Path(value).read_bytes())
            except (OSError, ValueError):
                remedy = "write only the line that `openssl rand -base64 32` prints"
                yield place, f"{shown(value)} has no readable secret of 16 bytes or more", remedy
        elif key in _SEEDS:
            try:
                keyfile.load(value)
            except keyfile.KeyFileError as error:
                yield place, str(error), "write the path of a file that `smartgw keygen` made"


def _place_faults(key: Key, path: Path) -> Iterator[tuple[str, str]]:
    """Yield the errors of a path at which the gateway creates a file or folder."""
    kind = "folder" if MADE_BY_US[key] is stat.S_ISDIR else "file"
    try:
        if not MADE_BY_US[key](path.stat().st_mode):
            yield f"{shown(str(path))} is not a {kind}", f"write the path of a {kind}, or a new one"
    except FileNotFoundError:
        if not path.parent.is_dir():
            fault = f"{shown(str(path.parent))}: no such folder"
            yield fault, f"run: mkdir -p {shlex.quote(str(path.parent))}"
    except OSError as error:
        yield f"{shown(str(path))}: {error.strerror}", f"write the path of a {kind} of ours"


def _holds_a_seed(path: Path) -> bool:
    try:
        content = path.read_bytes()[:200]
    except OSError:
        return False
    return re.fullmatch(rb"SU[A-Z2-7]{56}", content.strip()) is not None


def _certificate_faults(table: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    # Imported late: it takes 7 MiB, and most gateways have none.
    from smartgw.features.certificates.data.files import read_files
    from smartgw_certs.checks import REMEDIES, CertificateRefused

    try:
        read_files(Path(table["certificate"]), Path(str(table.get("key"))), out_of_date=True)
    except CertificateRefused as refused:
        yield f"{shown(table['certificate'])}: {refused}", REMEDIES[refused.fault]
    except (OSError, ValueError):
        pass  # the key has a line of its own


def _key_set_faults(path: Path) -> Iterator[tuple[str, str]]:
    # Imported late: workers read settings too, and verify no tokens.
    from smartgw.proxy.auth.jwks import MAX_JWKS_BYTES, KeysRefused, parse_keys

    try:
        with path.open("rb") as file:
            parse_keys(file.read(MAX_JWKS_BYTES + 1))
    except KeysRefused as error:
        yield f"{shown(str(path))} {error}", "write the path of a JWK set with Ed25519 public keys"
    except OSError as error:
        yield f"{shown(str(path))}: {error.strerror}", "make it readable for this user"


def _is_seed(value: str) -> bool:
    return re.fullmatch(r"S[A-Z2-7]{40,}|smartgw-seed:.*", value.strip(), re.DOTALL) is not None


# Keys and their fields.


def _model(field: FieldInfo) -> type[BaseModel] | None:
    """Return the model of a section, or of the tables in an array such as `[[auth.issuer]]`."""
    kinds = (field.annotation, *get_args(field.annotation)[:1])
    return next((k for k in kinds if isinstance(k, type) and issubclass(k, BaseModel)), None)


def _fields(model: type[BaseModel], above: Key = ()) -> Iterator[tuple[Key, FieldInfo]]:
    """Yield each setting with its key, sections and arrays of tables before their members."""
    for name, field in model.model_fields.items():
        key = (*above, field.alias or name)
        yield key, field
        if inner := _model(field):
            yield from _fields(inner, key)


_FIELDS = dict(_fields(Settings))


def _paths(table: dict[str, Any], above: Place = ()) -> Iterator[tuple[Place, dict[str, Any]]]:
    """Yield the place of each path in the settings, and the table that has it."""
    for name, value in table.items():
        place = (*above, name)
        field = _FIELDS.get(_names(place))
        if isinstance(value, str) and field is not None and "Path" in str(field.annotation):
            yield place, table
        elif isinstance(value, dict) and field is not None:
            yield from _paths(value, place)
        elif isinstance(value, list) and field is not None:
            for number, each in enumerate(value):
                if isinstance(each, dict):
                    yield from _paths(each, (*place, number))


def _place(location: Sequence[int | str]) -> Place:
    """Return the key in a pydantic location, without the indexes of its list."""
    place = tuple(location)
    for end, part in enumerate(place):
        if isinstance(part, int) and not isinstance(next(iter(place[end + 1 :]), None), str):
            return place[:end]
    return place


def _names(place: Place) -> Key:
    return tuple(part for part in place if isinstance(part, str))


def _lines(text: str) -> dict[Place, int]:
    """Return the line of each key and table. This is a simple search, not a TOML parser."""
    found: dict[Place, int] = {}
    table: Place = ()
    key: Place
    counts: dict[Key, int] = {}
    for number, line in enumerate(text.splitlines(), 1):
        if match := re.match(r"\s*\[\[([^\]]+)\]\]", line):
            name = _split(match[1])
            key = table = (*name, counts.setdefault(name, 0))
            counts[name] += 1
            found.setdefault(name, number)
        elif match := re.match(r"\s*\[([^\]]+)\]", line):
            key = table = _split(match[1])
        elif match := re.match(r"\s*((?:[\w-]+|\"[^\"]*\"|'[^']*'|\s*\.\s*)+?)\s*=", line):
            key = (*table, *_split(match[1]))
        else:
            continue
        found.setdefault(key, number)
    return found


def _split(dotted: str) -> Key:
    return tuple(part.strip(" \t\"'") for part in dotted.split("."))


# Sentences.

# What pydantic expected, by the beginning of its error type.
EXPECTED = {
    "string": "text",
    "tuple": "a list",
    "float": "a number",
    "int": "a whole number",
    "finite": "a number",
    "path": "a path",
    "model": "a table",
}


def _explain(key: Key, error: ErrorDetails) -> tuple[str, str]:
    """Return reason and remedy for an error of pydantic."""
    kind, value, context = error["type"], error["input"], error.get("ctx", {})
    if kind == REFUSED:
        return context["fault"], context["remedy"]
    if kind == "extra_forbidden":
        return "is no setting", _nearest(key)
    right = f"write {_example(key)}"
    hidden = key[0] in ("bus", "store")  # a URL may hold a password
    value_shown = "the value" if hidden else shown(value)
    if kind == "missing":
        return "is missing", right
    if kind == "too_short":
        return "is empty", right
    if kind == "literal_error":
        return (
            f"{value_shown} is not known",
            f"write {context['expected'].replace(chr(39), chr(34))}",
        )
    if kind == "greater_than":
        return f"{value_shown} is not above {context['gt']:g}", right
    if kind == "greater_than_equal":
        return f"{value_shown} is below {context['ge']:g}", right
    if kind == "less_than_equal":
        return f"{value_shown} is too large", f"write at most {context['le']}"
    expected = EXPECTED.get(kind.partition("_")[0], "a value of the right kind")
    return f"{value_shown} is not {expected}", right


def _nearest(key: Key) -> str:
    """Return the remedy for an unknown key: the most similar known one."""
    siblings = [k[-1] for k in _FIELDS if k[:-1] == key[:-1]]
    near = [(*key[:-1], name) for name in difflib.get_close_matches(key[-1], siblings, 1, 0.6)]
    # Else the right name in the wrong table.
    near = near or [k for k in _FIELDS if k[-1] == key[-1]]
    if not near:
        return f"remove it; {LISTED}"
    return f"did you mean {'.'.join(near[0])}? else remove it"


def _example(key: Key) -> str:
    """Return a valid line of TOML for a key."""
    field = _FIELDS.get(key)
    if field is None:
        return f"another value; {LISTED}"
    if model := _model(field):
        if model is field.annotation:
            return f"[{key[-1]}] with its keys below it"
        return f"[[{'.'.join(key)}]] with its keys below it, once for each"
    value = field.examples[0] if field.examples else field.get_default()
    return f"{key[-1]} = {json.dumps(value)}"
