"""Reads a change from files, sends it, and prints the result."""

import argparse
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.change_fields import CHANGE_FIELDS, RECORD_SECTIONS
from smartgw.base.source_lines import SourceLines
from smartgw.base.wording import pluralize
from smartgw.client.client import ApiClient, ApiResponse, response_body
from smartgw.client.edits import diff_lines
from smartgw.client.errors import CommandError
from smartgw.client.files import MAX_DOCUMENT_BYTES, NOT_YAML, YAML_SUFFIXES, read_file, read_source
from smartgw.client.parser import argument
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import AppliedChange

FILES = argument(
    "files",
    metavar="FILE|DIR",
    nargs="+",
    help="JSON or TOML files or directories, or - for stdin",
)
NOTE = argument("--note", metavar="TEXT", help="reason for the change, recorded in the audit log")
PRUNING: Final = (
    argument(
        "--manager",
        metavar="NAME",
        help=(
            "name of the manager that owns the records (default: `manager` in the files, or else "
            "path:NAME, derived from the file or directory name)"
        ),
    ),
    argument(
        "--prune",
        action="store_true",
        help=(
            "delete the records that the manager created and that are no longer in the files; "
            "requires --manager, or `manager` in the files"
        ),
    ),
    argument(
        "--force",
        action="store_true",
        help="confirm a destructive change, such as pruning most of the manager's records",
    ),
)

_SUFFIXES: Final = (".json", ".toml")
_MAX_RECORDS: Final = 1_000
"""The gateways' limit for one change."""
_YAML_KEY: Final = re.compile(r"^([\w-]+)[ \t]*:", re.MULTILINE)
_SIGNS: Final = {"create": "+", "replace": "~", "delete": "-"}
_MAX_LISTED_RECORDS: Final = 50
"""Maximum number of records listed after a change. JSON output is not truncated."""


class ChangeFiles:
    """A change merged from files and directories. Raises CommandError if a file is invalid."""

    def __init__(self, names: Sequence[str]) -> None:
        self._document: dict[str, Any] = {}
        self._sources: dict[str, str] = {}
        self._texts: dict[str, str] = {}
        self._lines: dict[str, SourceLines] = {}
        self._names = names
        errors = []
        for file in dict.fromkeys(file for name in names for file in _files(name)):
            try:
                content, self._texts[file] = read_source(file)
                self._check_format(file, content)
                self._read_zone_files(file, content)
                if isinstance(content.get("settings"), dict):
                    content["settings"] = read_references(content["settings"], Path(file).parent)
                self._add(file, content)
            except CommandError as error:
                errors.append(str(error))
        if errors:
            raise CommandError("\n".join(errors))

    @property
    def rollout(self) -> object:
        """The `rollout` field from the files, or None."""
        return self._document.get("rollout")

    def send(self, api: ApiClient, query: str = "", **options: object) -> AppliedChange:
        """Send the change, adding the non-empty fields in `options`. Raises CommandError."""
        _check_size(self._document)
        document = self._document | {name: value for name, value in options.items() if value}
        default = None if "manager" in document else _default_manager(self._names)
        if document.get("prune") and "manager" not in document:
            raise CommandError(_manager_required(default))
        empty = [file for file, text in self._texts.items() if not text.strip()]
        if empty and document.get("prune") and not document.get("force"):
            # A failed export or template leaves such a file, and it is valid TOML.
            raise CommandError(
                f"{empty[0]} is empty, so --prune would delete what it defined; "
                "restore or delete the file, or add --force"
            )
        response = _post(api, query, document | ({"manager": default} if default else {}))
        if errors := response.detail("errors"):
            lines = [
                self._with_location(item["pointer"], f"{item['pointer']}: {item['message']}")
                for item in errors
            ]
            raise CommandError("\n".join((f"{len(lines)} errors; nothing was stored", *lines)))
        if pointer := response.detail("pointer"):
            raise CommandError(self._with_location(pointer, response.error))
        applied: AppliedChange = response_body(response)
        return applied

    def _check_format(self, file: str, content: Mapping[str, Any]) -> None:
        for field in ("routes", "upstreams"):
            if field in content:
                raise CommandError(
                    f"{file}: {field} must belong to an app; move them under rules.APP.{field}, "
                    "which smartgw apps rules set also accepts"
                )
        for field in ("prune", "force"):
            if field in content:
                raise CommandError(f"{file}: {field} cannot be set in a file; use --{field}")

    def _read_zone_files(self, file: str, content: Mapping[str, Any]) -> None:
        """Replace each zone's `file` with its `text`. Paths are relative to the change file."""
        zones = content.get("zones")
        for name, zone in zones.items() if isinstance(zones, dict) else ():
            if not isinstance(zone, dict) or "file" not in zone:
                continue
            path = zone.pop("file")
            if "text" in zone or not isinstance(path, str):
                raise CommandError(
                    f'{file}: zone {name} must have either "file" (a path) or "text"'
                )
            try:
                zone["text"] = read_file(Path(file).parent / path, MAX_DOCUMENT_BYTES)
            except CommandError as error:
                raise CommandError(f"{file}: zone {name}: {error}") from None

    def _add(self, file: str, content: Mapping[str, Any]) -> None:
        for section, value in content.items():
            existing = self._document.get(section)
            if isinstance(value, dict) and isinstance(existing, dict | None):
                self._document[section] = existing = existing or {}
                existing.update(value)
                for name in value:
                    self._claim(f"/{section}/{name.replace('~', '~0').replace('/', '~1')}", file)
            elif (
                section == "delete"
                and isinstance(value, list)
                and isinstance(existing, list | None)
            ):
                names = self._document[section] = [*(existing or ()), *value]
                for number in range(len(existing or ()), len(names)):
                    self._claim(f"/delete/{number}", file)
            else:
                self._claim(f"/{section}", file)
                self._document[section] = value
            self._sources.setdefault(f"/{section}", file)

    def _claim(self, pointer: str, file: str) -> None:
        if (first := self._sources.setdefault(pointer, file)) != file:
            raise CommandError(f"{file}: {pointer} is also defined in {first}; define it only once")

    def _with_location(self, pointer: str, text: str) -> str:
        """Prefix an error message with the file name and line that it refers to."""
        parts = pointer.split("/")
        file = self._sources.get("/".join(parts[:3])) or self._sources.get("/".join(parts[:2]))
        if not file:
            return text
        if file not in self._lines:
            self._lines[file] = SourceLines(self._texts[file])
        # The `delete` lists of all files are concatenated, so an index does not match the position
        # in any one file.
        location = "/delete" if parts[1] == "delete" else pointer
        return f"{self._lines[file].locate(file, location)}: {text}"


def _check_size(document: Mapping[str, Any]) -> None:
    """Refuse too many records here, because a gateway may not even read so large a request."""
    sections = (document.get(name) for name in (*RECORD_SECTIONS, "delete"))
    count = sum(len(section) for section in sections if isinstance(section, dict | list))
    if count > _MAX_RECORDS:
        raise CommandError(
            f"the files have {count:,} records, but one change is atomic and can have at most "
            f"{_MAX_RECORDS:,}. Divide the files among directories, keeping each tenant together "
            "with its apps and rules, and run the command once for each directory. With --prune, "
            "give each directory its own --manager, or it would delete the others' records"
        )


def read_references(value: Any, folder: Path) -> Any:
    """Replace each `@PATH` in settings with the text of that file. Raises CommandError."""
    if isinstance(value, dict):
        return {name: read_references(item, folder) for name, item in value.items()}
    if isinstance(value, list):
        return [each for item in value for each in _read_items(item, folder)]
    if not isinstance(value, str) or not value.startswith("@"):
        return value
    if value.startswith("@@"):
        return value[1:]
    return read_file(folder / value[1:])


def _read_items(item: Any, folder: Path) -> list[Any]:
    """Return what an item of a list stands for. A file has one on each line, unless it is PEM."""
    content = read_references(item, folder)
    is_file = isinstance(item, str) and item.startswith("@") and not item.startswith("@@")
    if not is_file or "-----BEGIN" in content:
        return [content]
    lines = (line.strip() for line in content.splitlines())
    items = [line for line in lines if line and not line.startswith("#")]
    if not items:  # a failed download must not lift a restriction
        raise CommandError(f"{folder / item[1:]} has no items; add some, or leave the file out")
    return items


def prune_options(args: argparse.Namespace) -> dict[str, Any]:
    """Return the fields of a change that the `PRUNING` options set."""
    if args.manager == "":
        args.usage_error("--manager must not be empty")
    return {"manager": args.manager, "prune": args.prune, "force": args.force}


def _default_manager(names: Sequence[str]) -> str | None:
    """Return a default manager name, based on the file or directory common to all paths.

    Unrelated repositories can end up with the same default name, so it is never used for pruning
    unless requested. A prefix distinguishes default names from explicit ones.
    """
    if "-" in names:
        return None
    name = os.path.basename(os.path.commonpath([*map(os.path.abspath, names)]))
    return f"path:{name}" if name else None


def _manager_required(default: str | None) -> str:
    message = (
        "--prune needs an explicit manager, so that it cannot delete the records of another "
        'repository. Set manager = "NAME" in one of the files, or pass --manager NAME'
    )
    if default is None:
        return message
    return (
        f"{message}. To prune what was applied without a manager from any path with this name, "
        f"review the records with smartgw diff, and then pass --manager {shell(t'{default}')}"
    )


def _post(api: ApiClient, query: str, document: object) -> ApiResponse:
    body = json.dumps(document, default=str, separators=(",", ":")).encode()
    headers = {"Content-Type": "application/json"}
    return api.request("POST", f"/api/v3/changes{query}", body, headers=headers)


def _files(name: str) -> list[str]:
    if name == "-" or not os.path.isdir(name):
        return [name]
    # Several links can lead to one file.
    paths = sorted(
        {os.path.realpath(path): str(path) for path in _walk(Path(name), frozenset())}.values()
    )
    if not paths:
        raise CommandError(f"{name} contains no .json or .toml files")
    return paths


def _walk(folder: Path, parents: frozenset[Path]) -> Iterator[Path]:
    """Yield the change files below a directory, following links and leaving out hidden names.

    A file that is missed would have its records pruned, so anything doubtful is reported.
    """
    if (real := folder.resolve()) in parents:
        return
    try:
        entries = sorted(path for path in folder.iterdir() if not path.name.startswith("."))
    except OSError as error:
        raise CommandError(f"{folder}: {error.strerror}") from None
    for path in entries:
        suffixes = [suffix.lower() for suffix in path.suffixes]
        if os.path.isdir(path):
            yield from _walk(path, parents | {real})
        elif path.suffix.lower() in _SUFFIXES or not os.path.exists(path):
            yield path  # Reading a broken link fails, and it may have led to a directory.
        elif path.suffix.lower() in YAML_SUFFIXES and _is_yaml_change(path):
            raise CommandError(f"{path}: {NOT_YAML}, or move it out of {folder}")
        elif suffixes[-2:] in ([".toml", ".txt"], [".json", ".txt"]):
            # Notepad adds the extension, and Explorer hides it.
            raise CommandError(f"{path}: remove .txt from the name, or move it out of {folder}")


def _is_yaml_change(path: Path) -> bool:
    """Return whether a YAML file is meant as a change, and has not been converted to one."""
    if any(path.with_suffix(suffix).exists() for suffix in _SUFFIXES):
        return False
    keys = set(_YAML_KEY.findall(read_file(path, MAX_DOCUMENT_BYTES)))
    return bool(keys) and keys <= CHANGE_FIELDS


def describe_change(applied: AppliedChange) -> Iterator[str]:
    """Yield the output lines for a change. Dry runs and settings list each changed field."""
    changed, dry_run = applied["changed"], applied["dry_run"]
    for item in changed if dry_run else changed[:_MAX_LISTED_RECORDS]:
        yield f"{_SIGNS[item['action']]} {item['record']}"
        if item.get("after") is not None:
            # Omit the empty fields of a new record.
            before = item["before"] or {
                name: value for name, value in item["after"].items() if not value
            }
            yield from (f"    {line}" for line in diff_lines("", before, item["after"]))
    if not dry_run and len(changed) > _MAX_LISTED_RECORDS:
        yield f"and {len(changed) - _MAX_LISTED_RECORDS} more"
    orphaned = applied.get("orphaned", ())
    yield from (f"? {name}" for name in (orphaned if dry_run else orphaned[:_MAX_LISTED_RECORDS]))
    if orphaned:
        yield (
            f"no longer in the files: {pluralize(len(orphaned), 'record')}; to delete, add --prune"
        )
    yield from (f"note: {text}" for text in applied["advice"])
    unchanged_note = f", {applied['unchanged']} unchanged" if applied["unchanged"] else ""
    if not changed:
        yield f"nothing to change: {pluralize(applied['unchanged'], 'record')} up to date"
    elif dry_run:
        yield f"{pluralize(len(changed), 'record')} would change{unchanged_note}"
    elif "rollout" not in applied:
        yield (
            f"generation {applied['generation']}: {pluralize(len(changed), 'record')} "
            f"changed{unchanged_note}"
        )
