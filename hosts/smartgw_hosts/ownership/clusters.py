"""The directory of clusters, its hash and the owner cluster of an app.

All gateways and hosts must get exactly the same owner and hash, so their formulas are fixed.
"""

import hashlib
import json
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from ipaddress import IPv6Address, ip_address
from typing import Any, Final

from smartgw_hosts.cache import MIB, Cache
from smartgw_hosts.protocol.addresses import format_authority, split_url
from smartgw_hosts.protocol.identity import KeyRefused, PublicKey
from smartgw_hosts.protocol.ids import ANY_CLUSTER, ID_PATTERN, ID_RULE, safe_repr
from smartgw_hosts.protocol.strict_json import parse_object

HASH_DIGITS = 16


def owner(app_id: str, ids: Iterable[str]) -> str:
    """Return `S[u32be(sha256(utf8(app_id))[0:4]) mod N]`, where S is `sorted_ids(ids)`.

    Raises ValueError without ids, or for text with a lone surrogate.
    """
    ordered = sorted_ids(ids)
    if not ordered:
        raise ValueError("cannot determine an app's owner without any clusters")
    return ordered[owner_index(app_id, len(ordered))]


def owner_index(app_id: str, count: int) -> int:
    """Return the index of an app's owner among `count` sorted ids.

    Changing `count` moves most apps to a new owner. `smartgw apps owner --forecast` lists them.
    """
    return int.from_bytes(hashlib.sha256(app_id.encode()).digest()[:4], "big") % count


def sorted_ids(ids: Iterable[str]) -> tuple[str, ...]:
    """Return the ids without duplicates, sorted by their UTF-8 bytes."""
    # Code points sort in the same order as UTF-8, but encoding also rejects lone surrogates.
    return tuple(sorted(set(ids), key=str.encode))


def directory_hash(ids: Iterable[str]) -> str:
    """Return the first 16 hex digits of the SHA-256 of the sorted ids, joined by line feeds.

    Lists with equal hashes give every app the same owner.
    """
    return hashlib.sha256("\n".join(sorted_ids(ids)).encode()).hexdigest()[:HASH_DIGITS]


PATH: Final = "/api/v3/discovery/clusters"
"""The path at which gateways and validators serve their cluster list."""
MAX_BYTES = 256 << 10
MAX_CLUSTERS = 256
MAX_GATEWAYS = 64
MAX_KEYS = 2
"""The current key plus, during a rotation, the next or previous key."""

_ID = re.compile(ID_PATTERN)
_AGE = re.compile(r"[0-9]{1,9}")

_LIST_FIELDS = ("directory_hash", "affinity", "failover", "clusters")
_CLUSTER_FIELDS = ("id", "gateways", "keys", "state")


class ClusterState(StrEnum):
    """The state of a cluster in the directory."""

    ACTIVE = "active"
    DRAINING = "draining"
    GONE = "gone"


class ClusterListReason(StrEnum):
    """The reason why a cluster list was rejected."""

    TOO_LARGE = "too_large"
    NOT_ASCII = "not_ascii"
    NOT_JSON = "not_json"
    MALFORMED = "malformed"
    DUPLICATE = "duplicate"
    WRONG_HASH = "wrong_hash"


class ListRefused(ValueError):
    """The cluster list is invalid. The message gives the location of the error and the fix."""

    def __init__(self, reason: ClusterListReason, text: str) -> None:
        super().__init__(text)
        self.reason = reason


_malformed = partial(ListRefused, ClusterListReason.MALFORMED)


@dataclass(frozen=True, slots=True)
class GatewayAddress:
    """The address of a gateway. `host` is an IP address without brackets, or a lower-case name."""

    url: str
    host: str
    port: int

    @property
    def is_ip_address(self) -> bool:
        """Whether `host` is an IP address."""
        return ":" in self.host or _is_number(self.host.rpartition(".")[2])


@dataclass(frozen=True, slots=True)
class DirectoryCluster:
    """A cluster with its gateways and keys. `plain` is true if its gateways use http, not https."""

    id: str
    gateways: tuple[GatewayAddress, ...]
    keys: tuple[PublicKey, ...]
    state: ClusterState
    plain: bool

    @property
    def can_own_apps(self) -> bool:
        """Whether the cluster can own apps, which requires it to be active or draining."""
        return self.state is not ClusterState.GONE


@dataclass(frozen=True, slots=True)
class ClusterList:
    """An immutable list of clusters, sorted by id.

    Attributes:
        affinity: gateways forward requests to the owner.
        failover: gateways try other clusters if no host is left. Both apply to all clusters.
    """

    clusters: tuple[DirectoryCluster, ...]
    affinity: bool = True
    failover: bool = True
    voters: tuple[str, ...] = field(init=False, compare=False)
    directory_hash: str = field(init=False, compare=False)
    _by_id: Mapping[str, DirectoryCluster] = field(init=False, compare=False, repr=False)
    _owners: Cache[str, str] = field(
        init=False, compare=False, repr=False, default_factory=lambda: Cache(4 * MIB)
    )

    def __post_init__(self) -> None:
        voters = sorted_ids(cluster.id for cluster in self.clusters if cluster.can_own_apps)
        object.__setattr__(self, "voters", voters)
        object.__setattr__(self, "directory_hash", directory_hash(voters))
        object.__setattr__(self, "_by_id", {cluster.id: cluster for cluster in self.clusters})

    def get(self, cluster_id: str) -> DirectoryCluster | None:
        """Return the cluster with this id, even if its state is `gone`, or None."""
        return self._by_id.get(cluster_id)

    def owner(self, app_id: str) -> str | None:
        """Return the id of the app's owner, or None if no cluster is active."""
        result = self._owners.entries.get(app_id)
        if result is None and self.voters:
            result = self.voters[owner_index(app_id, len(self.voters))]
            self._owners.put(app_id, result, len(app_id))
        return result

    def as_json(self) -> dict[str, Any]:
        """Return the list in the form of `GET /api/v3/discovery/clusters`, which `parse` reads."""
        return {
            "directory_hash": self.directory_hash,
            "affinity": self.affinity,
            "failover": self.failover,
            "clusters": [
                {
                    "id": cluster.id,
                    "gateways": [gateway.url for gateway in cluster.gateways],
                    "keys": [key.text for key in cluster.keys],
                    "state": cluster.state.value,
                }
                for cluster in self.clusters
            ],
        }

    def text(self) -> bytes:
        """Return `as_json` as bytes."""
        return json.dumps(self.as_json(), separators=(",", ":")).encode("ascii")


def parse_age(header: str | None) -> float:
    """Return a list's age from the Age header of its response (RFC 9111 5.1).

    The age is 0 if the header is missing, and infinite if it is invalid.
    """
    if header is None:
        return 0.0
    return float(header) if _AGE.fullmatch(header) else math.inf


def parse(text: bytes, *, strict: bool = False) -> ClusterList:
    """Parse a cluster list. Any error rejects the entire list.

    `affinity` and `failover` default to true. `directory_hash` is checked if present. With
    `strict`, unknown fields are errors: in a file they are probably typos, whereas a server may
    simply be newer.

    Raises:
        ListRefused: if the list is invalid.
    """
    if len(text) > MAX_BYTES:
        raise ListRefused(
            ClusterListReason.TOO_LARGE,
            f"the list is {len(text)} bytes; the maximum is {MAX_BYTES}",
        )
    if not text.isascii():
        raise ListRefused(
            ClusterListReason.NOT_ASCII,
            "the list contains non-ASCII characters; ids, URLs and keys must be ASCII",
        )
    try:
        document = parse_object(text)
    except ValueError as error:
        raise ListRefused(ClusterListReason.NOT_JSON, str(error)) from None
    if strict:
        _reject_unknown_fields("", document, _LIST_FIELDS)
    entries = document.get("clusters")
    if not isinstance(entries, list):
        raise _malformed("clusters: must be a list of objects, which may be empty")
    if len(entries) > MAX_CLUSTERS:
        raise ListRefused(
            ClusterListReason.TOO_LARGE,
            f"the list has {len(entries)} clusters; the maximum is {MAX_CLUSTERS}",
        )
    clusters = [_cluster(f"clusters[{n}]", entry, strict) for n, entry in enumerate(entries)]
    _refuse_duplicates(clusters)
    result = ClusterList(
        tuple(sorted(clusters, key=lambda cluster: cluster.id)),
        _boolean(document, "affinity"),
        _boolean(document, "failover"),
    )
    if document.get("directory_hash", result.directory_hash) != result.directory_hash:
        raise ListRefused(
            ClusterListReason.WRONG_HASH,
            f"directory_hash: must be {result.directory_hash} for these clusters, or be left out",
        )
    if (size := len(result.text())) > MAX_BYTES:
        # Serializing adds default values, and the result must still be accepted by other readers.
        raise ListRefused(
            ClusterListReason.TOO_LARGE,
            f"the list is {size} bytes when serialized; the maximum is {MAX_BYTES}",
        )
    return result


def _cluster(location: str, entry: object, strict: bool) -> DirectoryCluster:
    if not isinstance(entry, dict):
        raise _malformed(f"{location}: must be an object with {', '.join(_CLUSTER_FIELDS)}")
    if strict:
        _reject_unknown_fields(f"{location}.", entry, _CLUSTER_FIELDS)
    cluster_id = entry.get("id")
    if not isinstance(cluster_id, str) or not _ID.fullmatch(cluster_id):
        raise _malformed(f"{location}.id: {ID_RULE}")
    if cluster_id == ANY_CLUSTER:
        raise _malformed(f'{location}.id: "{ANY_CLUSTER}" is reserved; choose another id')
    location = f"{location} ({cluster_id})"
    try:
        state = ClusterState(str(entry.get("state")))
    except ValueError:
        raise _malformed(f"{location}.state: must be {', '.join(ClusterState)}") from None
    # A cluster in the `gone` state is listed for information only.
    min_count = 0 if state is ClusterState.GONE else 1
    gateways = tuple(
        _gateway(f"{location}.gateways", url)
        for url in _string_list(
            f"{location}.gateways", entry.get("gateways"), min_count, MAX_GATEWAYS
        )
    )
    plain = [gateway.url.startswith("http:") for gateway in gateways]
    if len(set(plain)) > 1:
        raise _malformed(f"{location}.gateways: cannot mix http and https in one cluster")
    keys = tuple(
        _key(f"{location}.keys", text)
        for text in _string_list(f"{location}.keys", entry.get("keys"), min_count, MAX_KEYS)
    )
    return DirectoryCluster(cluster_id, gateways, keys, state, any(plain))


def _gateway(location: str, url: str) -> GatewayAddress:
    parts = split_url(url)
    if parts is None or parts.path not in ("", "/") or len(parts.host) > 253:
        raise _malformed(
            f"{location}: {safe_repr(url)} is not https://host:port or http://host:port"
        )
    scheme, host, port, _ = parts
    try:
        if "[" in url:
            host = str(IPv6Address(host))
        elif _is_number(_labels(host)[-1]):
            # A hostname never ends in a number (RFC 1123 2.1), so this must be a canonical IPv4
            # address.
            host = str(ip_address(host))
        elif not all(0 < len(label) < 64 and label.strip("-") == label for label in _labels(host)):
            raise ValueError
    except ValueError:
        raise _malformed(f"{location}: {safe_repr(url)} has an invalid host") from None
    if not parts.has_valid_port:
        raise _malformed(f"{location}: {safe_repr(url)} has an invalid port; use 1 to 65535")
    return GatewayAddress(f"{scheme}://{format_authority(host, port)}", host, port)


def _labels(host: str) -> list[str]:
    return host.removesuffix(".").split(".")


def _is_number(label: str) -> bool:
    return label.isdigit() or re.fullmatch("0x[0-9a-f]*", label) is not None


def _key(location: str, text: str) -> PublicKey:
    try:
        return PublicKey.parse(text)
    except KeyRefused as error:
        raise _malformed(
            f"{location}: {error}; copy it as `smartgw debug keypairs create` printed it"
        ) from None


def _string_list(location: str, value: object, min_count: int, max_count: int) -> list[str]:
    if (
        isinstance(value, list)
        and min_count <= len(value) <= max_count
        and all(isinstance(text, str) for text in value)
    ):
        return value
    raise _malformed(f"{location}: must be a list of {min_count} to {max_count} strings")


def _boolean(document: Mapping[str, object], name: str) -> bool:
    value = document.get(name, True)
    if not isinstance(value, bool):
        raise _malformed(f"{name}: must be true or false")
    return value


def _refuse_duplicates(clusters: Iterable[DirectoryCluster]) -> None:
    """Refuse an id, address or key that occurs twice."""
    seen: dict[object, str] = {}
    for cluster in clusters:
        for item in (
            ("the id", cluster.id),
            *(("the gateway", f"{gateway.host}:{gateway.port}") for gateway in cluster.gateways),
            *(("the key", key.text) for key in cluster.keys),
        ):
            if item in seen:
                text = f"{item[0]} {item[1]} appears twice: in {seen[item]} and {cluster.id}"
                raise ListRefused(ClusterListReason.DUPLICATE, text)
            seen[item] = cluster.id


def _reject_unknown_fields(
    location: str, entry: Mapping[str, object], known: tuple[str, ...]
) -> None:
    for name in entry:
        if name not in known:
            raise _malformed(
                f"{location}{safe_repr(name)}: unknown field; valid fields are {', '.join(known)}"
            )
