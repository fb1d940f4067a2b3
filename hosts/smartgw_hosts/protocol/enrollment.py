"""Parses the enrollment list: which hosts are trusted with which apps (contract 1.4)."""

import json
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache

from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id, check_id

MAX_MULTI_WILDCARD_PATTERNS = 16
"""Maximum patterns per enrollment with more than one `*`, since each is tried against every app."""

_REQUIRED = ("id", "key", "cluster", "apps")
_FIELDS = (*_REQUIRED, "expires")


class EnrollmentError(ValueError):
    """An invalid enrollment list. `problems` has a line for each error."""

    def __init__(self, *problems: str) -> None:
        super().__init__("\n".join(problems))
        self.problems = problems


@dataclass(frozen=True, slots=True)
class Enrollment:
    """The enrollment of one host.

    Attributes:
        apps: app ids, in which `*` matches any characters. Case matters.
        expires: Unix seconds, None for never.
    """

    host_id: str
    key: PublicKey
    cluster: str
    apps: tuple[str, ...]
    expires: float | None = None

    def allows(self, app: str) -> bool:
        """Return whether this host may serve `app`."""
        return allows(self.apps, app)

    def allowed(self, apps: tuple[str, ...]) -> tuple[str, ...]:
        """Return the subset of `apps` that this host may serve, preserving order."""
        refused = _patterns(self.apps).refused(apps)
        return tuple(app for app in apps if app not in refused) if refused else apps

    @property
    def exact_apps(self) -> tuple[str, ...]:
        """The app ids without wildcards. These apps exist even before a host announces them."""
        return tuple(app for app in self.apps if "*" not in app)


class Patterns:
    """Compiled app patterns, optimized for matching 1,000 apps against 1,000 patterns."""

    __slots__ = ("_exact", "_multi_wildcard", "_prefix_lengths", "_suffixes")

    def __init__(self, apps: Iterable[str]) -> None:
        suffixes_by_prefix: dict[str, list[str]] = {}
        exact: list[str] = []
        self._multi_wildcard: list[list[str]] = []
        for pattern in apps:
            parts = pattern.split("*")
            if len(parts) == 1:
                exact.append(pattern)
            elif len(parts) == 2:
                suffixes_by_prefix.setdefault(parts[0], []).append(parts[1])
            else:
                self._multi_wildcard.append(parts)
        self._exact = frozenset(exact)
        # Maps the prefix before the `*` to all suffixes that follow it.
        self._suffixes = {first: tuple(suffixes) for first, suffixes in suffixes_by_prefix.items()}
        self._prefix_lengths = sorted(set(map(len, suffixes_by_prefix)))

    def refused(self, apps: tuple[str, ...]) -> set[str]:
        """Return the apps that match no pattern."""
        unmatched = {
            app for app in apps if app not in self._exact and not self._matches_single_wildcard(app)
        }
        # A single search for a pattern's longest part across all apps rules out most patterns.
        text = "\n".join(unmatched) if self._multi_wildcard else ""
        for parts in self._multi_wildcard:
            if max(parts, key=len) in text:
                unmatched -= {app for app in unmatched if _matches(parts, app)}
        return unmatched

    def _matches_single_wildcard(self, app: str) -> bool:
        """Return whether a pattern with one `*` matches an app."""
        for size in self._prefix_lengths:
            if size > len(app):
                return False
            suffixes = self._suffixes.get(app[:size])
            if suffixes is not None and app.endswith(suffixes, size):
                return True
        return False


@lru_cache(maxsize=256)
def _patterns(apps: tuple[str, ...]) -> Patterns:
    return Patterns(apps)


def allows(patterns: tuple[str, ...], app: str) -> bool:
    """Return whether an enrollment with these patterns allows `app`."""
    return not _patterns(patterns).refused((app,))


def check_patterns(apps: tuple[str, ...]) -> tuple[str, ...]:
    """Return the patterns unchanged. Raises ValueError if too many contain several `*`."""
    if sum(app.count("*") > 1 for app in apps) > MAX_MULTI_WILDCARD_PATTERNS:
        raise ValueError(
            f"at most {MAX_MULTI_WILDCARD_PATTERNS} patterns may contain more than one *"
        )
    return apps


def parse(text: str) -> tuple[Enrollment, ...]:
    """Parse an enrollment list in TOML, with one `[[host]]` table per entry.

    Any error rejects the entire list. The EnrollmentError lists every error with its entry number,
    field and fix.
    """
    try:
        document = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise EnrollmentError(f"not TOML: {error}") from None
    entries = document.pop("host", [])
    problems = [
        f"{name!a}: unknown key; the file may contain only [[host]] entries" for name in document
    ]
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise EnrollmentError(*problems, "host: must be written [[host]], once for each host")
    enrollments: list[Enrollment] = []
    numbers: dict[str, int] = {}
    for number, entry in enumerate(entries, 1):
        try:
            enrollment = _parse_entry(entry)
            first = numbers.setdefault(enrollment.host_id, number)
            if first != number:
                raise ValueError(
                    f"id: {enrollment.host_id} is already in entry {first}; remove one of the two "
                    "entries"
                )
        except ValueError as error:
            problems.append(f"entry {number}: {error}")
        else:
            enrollments.append(enrollment)
    if problems:
        raise EnrollmentError(*problems)
    return tuple(enrollments)


def enrollment_entry(host: str, key: PublicKey, cluster: str, apps: Sequence[str]) -> str:
    """Return a `[[host]]` entry for an enrollment file."""
    # JSON strings and arrays are valid TOML, except for some Unicode escapes, which are avoided.
    values = {"id": host, "key": key.text, "cluster": cluster, "apps": list(apps)}
    lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in values.items()]
    return "\n".join(["[[host]]", *lines, ""])


def _parse_entry(entry: Mapping[str, object]) -> Enrollment:
    """Parse one entry. Raises ValueError with a message that starts with the field name."""
    for name in entry:
        # Ignoring a misspelled `expires` would enroll the host forever.
        if name not in _FIELDS:
            raise ValueError(f"{name!a}: unknown field; valid fields are {', '.join(_FIELDS)}")
    for name in _REQUIRED:
        if name not in entry:
            raise ValueError(f"{name}: missing; an entry needs {', '.join(_REQUIRED)}")
    return Enrollment(
        host_id=check_id("id:", entry["id"]),
        key=_key(entry["key"]),
        cluster=check_id("cluster:", entry["cluster"]),
        apps=_apps(entry["apps"]),
        expires=_expires(entry.get("expires")),
    )


def _key(value: object) -> PublicKey:
    if not isinstance(value, str):
        raise ValueError(
            'key: must be a string, "ed25519:..." as `smartgw keypairs create` prints it'
        )
    try:
        return PublicKey.parse(value)
    except ValueError as error:
        raise ValueError(f"key: {error}; copy it as `smartgw keypairs create` printed it") from None


def _apps(value: object) -> tuple[str, ...]:
    if not isinstance(value, list):
        raise ValueError(
            'apps: must be a list of app ids, where "*" matches any characters, such as ["shop-*"]'
        )
    try:
        return check_patterns(tuple(check_app_id(app) for app in value))
    except ValueError as error:
        raise ValueError(f"apps: {error}") from None


def _expires(value: object) -> float | None:
    if value is None:
        return None
    # Without an offset, the expiry would depend on each machine's time zone.
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise ValueError(
            "expires: must be a time with an offset, without quotes: 2027-01-01T00:00:00Z"
        )
    return value.timestamp()


def _matches(parts: list[str], app: str) -> bool:
    """Match a pattern with several `*` in linear time.

    Finding the first occurrence of each part is sufficient. fnmatch would also interpret `?` and
    `[`, and a regular expression with many wildcards can backtrack catastrophically.
    """
    first, last = parts[0], parts[-1]
    if len(app) < len(first) + len(last) or not (app.startswith(first) and app.endswith(last)):
        return False
    position, end = len(first), len(app) - len(last)
    for part in parts[1:-1]:
        position = app.find(part, position, end)
        if position < 0:
            return False
        position += len(part)
    return True
