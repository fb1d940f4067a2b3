"""Enrollments: which hosts are trusted with which apps."""

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from smartgw_hosts.cache import MIB, Memo
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_id

MAX_MULTI_WILDCARD_PATTERNS = 16
"""Maximum patterns per enrollment with more than one `*`, since each is tried against every app."""


@dataclass(frozen=True, slots=True)
class Enrollment:
    """The enrollment of one host.

    Attributes:
        apps: app ids, in which `*` matches any characters. Case matters. A wildcard may
            end in `@TENANT`, which the routing table enforces.
        expires: Unix seconds, None for never.
        created_by, creator_tokens: the caller that stored this version of a manual enrollment, and
            the IDs of its chain of API tokens. Repeating a write as another caller changes nothing.
        policy: the named policy that the host's join token requires, or empty.
    """

    host_id: str
    key: PublicKey
    cluster: str
    apps: tuple[str, ...]
    expires: float | None = None
    created_by: str = field(default="operator", compare=False)
    creator_tokens: tuple[str, ...] = field(default=(), compare=False)
    policy: str = ""

    def allows(self, app: str) -> bool:
        """Return whether this host may serve `app`."""
        return allows(self.apps, app)

    def allowed(self, apps: tuple[str, ...]) -> tuple[str, ...]:
        """Return the subset of `apps` that this host may serve, preserving order."""
        refused = _PATTERNS[self.apps].refused(apps)
        return tuple(app for app in apps if app not in refused) if refused else apps

    @property
    def exact_apps(self) -> tuple[str, ...]:
        """The app ids without wildcards."""
        return tuple(app for app in self.apps if "*" not in app)


def split_pattern(pattern: str) -> tuple[str, str]:
    """Split a wildcard such as `shop-*@acme` into its app pattern and its tenant, or ""."""
    apps, _, tenant = pattern.rpartition("@")
    return (apps, tenant) if "*" in apps and tenant else (pattern, "")


class Patterns:
    """Compiled app patterns, optimized for matching 1,000 apps against 1,000 patterns."""

    __slots__ = ("_exact", "_multi_wildcard", "_prefix_lengths", "_suffixes")

    def __init__(self, apps: Iterable[str]) -> None:
        suffixes_by_prefix: dict[str, list[str]] = {}
        exact: list[str] = []
        self._multi_wildcard: list[list[str]] = []
        for pattern in apps:
            parts = split_pattern(pattern)[0].split("*")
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


def patterns_size(patterns: tuple[str, ...]) -> int:
    """Return an estimate of the bytes that patterns and their index take."""
    return 1_000 + sum(250 + 3 * len(pattern) for pattern in patterns)


_PATTERNS: Memo[tuple[str, ...], Patterns] = Memo(Patterns, 2 * MIB, patterns_size)


def allows(patterns: tuple[str, ...], app: str) -> bool:
    """Return whether an enrollment with these patterns allows `app`."""
    return not _PATTERNS[patterns].refused((app,))


def check_patterns(apps: tuple[str, ...]) -> tuple[str, ...]:
    """Return the patterns unchanged. Raises ValueError if they are invalid or too complex."""
    split = [split_pattern(app) for app in apps]
    for _, tenant in split:
        if tenant not in ("", "*"):
            check_id("the tenant after @", tenant)
    if sum(app.count("*") > 1 for app, _ in split) > MAX_MULTI_WILDCARD_PATTERNS:
        raise ValueError(
            f"at most {MAX_MULTI_WILDCARD_PATTERNS} patterns may contain more than one *"
        )
    return apps


def enrollment_command(host: str, key: PublicKey, cluster: str, apps: Sequence[str]) -> str:
    """Return the shell command with which an operator enrolls a host."""
    words = ["smartgw", "hosts", "enroll", host, "--cluster", cluster, "--key", key.text]
    for app in apps:
        words += [f"--app={app}"] if app.startswith("-") else ["--app", app]
    return shlex.join(words)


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
