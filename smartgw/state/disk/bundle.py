"""Writes, reads and checks bundles, and the differences between two of them (16.5, 16.6, 16.9).

A difference has the head of the later bundle, and only the records that differ. A key without a
value is deleted. The checksums in the head show whether it was applied to the right bundle.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from smartgw.state.disk.checksums import Checksums, RecordValues
from smartgw.state.disk.signed import COUNTS, FileFault, Form, SnapshotRefused, malformed
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.strict_json import check_members, parse_object

BUNDLE: Final = Form(b"smartgw-bundle", b"smartgw/bundle/v1", 1, 512 << 20)
"""100,000 apps with ten hostnames each are 40 MB."""
DIFFERENCE: Final = Form(b"smartgw-difference", b"smartgw/difference/v1", 1, BUNDLE.most)
MEDIA_TYPE: Final = "application/vnd.smartgw.bundle"
GENERATION_FIELD: Final = "Smartgw-Generation"
POLL_SECONDS: Final = 30
"""Time for which the request of a gateway apart waits for a change."""
ALL_TENANTS: Final = ("*",)
"""The tenants in the scope of a bundle that has the whole state."""

_SUMS: Final = {"collections": dict, "sha256": str, "version": str}
_HEAD: Final = frozenset(("scope", "generation", "time", *_SUMS))
_NOBODY: Final = {"cluster": "", "gateway": "", "tenants": ()}
_LINE: Final = re.compile(rb"([^\x00- ]+)(?: (.*))?\n")
_MAX_VALUES: Final = 100_000


@dataclass(frozen=True, slots=True)
class BundleScope:
    """Whom a bundle is for."""

    cluster: str
    gateway: str
    tenants: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class HighestSeen:
    """The highest generation that a gateway has had in force, and its version if that is known."""

    generation: int = 0
    version: str | None = None


@dataclass(frozen=True, slots=True)
class BundleHead:
    """What a bundle says of itself. `time` is in Unix seconds, `sums` as `Checksums.members`.

    Its checks raise SnapshotRefused.
    """

    scope: BundleScope
    generation: int
    time: float
    sums: Mapping[str, Any]

    @property
    def version(self) -> str:
        """The version of its records."""
        return str(self.sums["version"])

    def members(self) -> dict[str, Any]:
        """Return the head as JSON values."""
        stamp = {"generation": self.generation, "time": self.time}
        return {"scope": asdict(self.scope), **stamp, **self.sums}

    def check_scope(self, cluster: str | None, gateway: str | None) -> None:
        """Refuse the bundle of another cluster or gateway. None accepts any."""
        scope = self.scope
        if cluster not in (None, scope.cluster) or gateway not in (None, scope.gateway):
            detail = f"made for gateway {scope.gateway[:64]!a} of cluster {scope.cluster[:64]!a}"
            raise SnapshotRefused(FileFault.FOREIGN_SCOPE, detail)

    def check_sums(self, checksums: Checksums) -> None:
        """Refuse a head that does not have the checksums of the records."""
        for name, value in checksums.members().items():
            if self.sums[name] != value:
                detail = f"{name} in its head does not fit its records"
                raise SnapshotRefused(FileFault.BAD_CHECKSUM, detail)

    def check_generation(self, seen: HighestSeen) -> None:
        """Refuse an earlier generation, and another version of the same generation."""
        generation = self.generation
        if generation < seen.generation:
            detail = f"generation {generation}, and {seen.generation} was in force already"
        elif generation == seen.generation and seen.version not in (None, self.version):
            detail = f"generation {generation} had the version {seen.version} before"
        else:
            return
        raise SnapshotRefused(FileFault.ROLLED_BACK, detail)


@dataclass(frozen=True, slots=True)
class Bundle:
    """The content of a bundle, or of a difference."""

    head: BundleHead
    values: RecordValues


def write_bundle(
    head: BundleHead,
    values: Iterable[tuple[str, bytes | None]],
    identity: Identity,
    form: Form = BUNDLE,
) -> bytes:
    """Return the signed file. `values` are sorted by key."""
    return form.seal(write_lines(head.members(), values), identity)


def write_lines(head: Mapping[str, object], values: Iterable[tuple[str, bytes | None]]) -> bytes:
    """Return a body: a line of JSON, then a line for each key."""
    lines = (key.encode() + (b"" if value is None else b" " + value) for key, value in values)
    return b"\n".join((json.dumps(head, separators=(",", ":")).encode(), *lines, b""))


def read_lines(body: bytes) -> tuple[dict[str, Any], dict[str, bytes | None]]:
    """Return the head and the values of `write_lines`. Raises ValueError."""
    start = body.find(b"\n") + 1
    head = parse_object(body[:start], _MAX_VALUES)
    values: dict[str, bytes | None] = {}
    while start < len(body):
        line = _LINE.match(body, start)
        if line is None or (key := line[1].decode()) in values:
            raise ValueError(f"record {len(values) + 1}: must be a line with a key of its own")
        values[key], start = line[2], line.end()
    return head, values


def read_bundle(data: bytes, keys: Sequence[PublicKey] | None, form: Form = BUNDLE) -> Bundle:
    """Read a file that one of `keys` has signed, or with None anybody. Raises SnapshotRefused."""
    body = form.unverified(data) if keys is None else form.body(data, *keys)
    try:
        members, values = read_lines(body)
        if form is BUNDLE and None in values.values():
            raise ValueError("a record has no value")
        if [*values] != sorted(values):
            raise ValueError("the records are not sorted by key")
        return Bundle(_head(members), values)
    except ValueError as error:
        raise malformed(error) from None


def _head(members: Mapping[str, Any]) -> BundleHead:
    check_members(members, _HEAD)
    generation, time = members["generation"], members["time"]
    if type(generation) is not int or generation not in COUNTS[1:]:
        raise ValueError("generation: must be 1 to 2**53 - 1")
    if type(time) not in (int, float) or not 0 <= time < COUNTS.stop:
        raise ValueError("time: must be Unix seconds")
    for name, kind in {"scope": dict, **_SUMS}.items():
        if not isinstance(members[name], kind):
            raise ValueError(f"{name}: must be {'text' if kind is str else 'an object'}")
    match _NOBODY | members["scope"]:
        case {"cluster": str(cluster), "gateway": str(gateway), "tenants": [*tenants]} if all(
            isinstance(tenant, str) for tenant in tenants
        ):
            scope = BundleScope(cluster, gateway, tuple(tenants))
        case _:
            raise ValueError("scope: must name a cluster, a gateway and a list of tenants")
    return BundleHead(scope, generation, float(time), {name: members[name] for name in _SUMS})
