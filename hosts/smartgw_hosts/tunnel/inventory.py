"""The messages with which an agent tells gateways about its containers.

An agent is a tunnel host whose handshake says `"agent": true`. Each gateway keeps one long poll
open on one of the agent's tunnels. The request is a `Poll`, and the agent responds with its whole
`InventoryMessage` as soon as the version differs from the one in the poll.
"""

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from urllib.parse import quote

from smartgw_hosts.cache import MIB, Memo
from smartgw_hosts.protocol.ids import ID_PATTERN, check_app_id, check_id, check_path
from smartgw_hosts.protocol.messages import (
    APP_UNREACHABLE,
    COUNTER_RANGE,
    MAX_TEXT_BYTES,
    UNREADY_REASONS,
    WEIGHT_RANGE,
)
from smartgw_hosts.protocol.strict_json import parse_object

PATH: Final = b"/.well-known/smartgw/containers"
"""The path to which a gateway POSTs its polls."""
CONTAINER_HEADER: Final = b"x-smartgw-container"
"""Names the container that a request is for. Only a gateway's own requests lack this header."""
APP_HEADER: Final = b"x-smartgw-container-app"
"""Names the app that a request is for, because a container's name may pass to another app before
every gateway has the new inventory.
"""

HOST_ID_PATTERN: Final = rf"{ID_PATTERN}(?:\.{ID_PATTERN})?"
"""Matches the id of an enrolled host or of a container."""

BACKEND_PREFIX: Final = "svc."
"""Begins the id of an app that only the Kubernetes controller registers. No label can name one."""
MAX_CONTAINERS: Final = 4_096
MAX_HOSTNAMES: Final = 16
"""Maximum number of hostnames per container."""
MAX_PROBLEMS: Final = 100
"""Maximum number of problems in a message. Further problems are omitted."""
NO_RESPONSE: Final = "does not respond"
"""Begins the problem of a container that stays down."""
MAX_MESSAGE_LENGTH: Final = 400
MAX_URLS: Final = 100
"""Maximum number of app URLs in a poll."""
MAX_INVENTORY_BYTES: Final = 2 << 20
MAX_POLL_BYTES: Final = 256 << 10

_MAX_SOURCE_LENGTH: Final = 200
_MAX_HOSTNAME_LENGTH: Final = 253
_MAX_JSON_VALUES: Final = 48 * MAX_CONTAINERS
"""An entry has up to 44 strings, including the field names. Problems need room too."""
_MAX_CONTAINER_BYTES: Final = MAX_INVENTORY_BYTES - MAX_POLL_BYTES
_SEPARATOR: Final = "."
_NAME: Final = re.compile(ID_PATTERN)


class AppTimes(NamedTuple):
    """When a container asks its app to sleep and to expire, in seconds. 0 means never."""

    sleep_after: int = 0
    expire_after: int = 0
    expires_at: int = 0


NO_TIMES: Final = AppTimes()
MAX_TIMES: Final = AppTimes(30 * 86_400, 365 * 86_400, expires_at=100_000_000_000)


@dataclass(frozen=True, slots=True)
class ContainerEntry:
    """What gateways learn about a container. Its address stays with the agent.

    Attributes:
        name: a valid id that is unique per agent; see `container_name`.
        source: describes the container in messages, such as "Service prod/api".
        deployment: the model deployment that the container serves, or "".
        unready_reason: a key of `UNREADY_REASONS` while the container is down, otherwise "".
        policy: the named policy that must guard the container, or "".
        path: the only path prefix that the container serves, or "".
        created: when the container was created, in Unix milliseconds, or 0 if that is unknown.
        asleep: whether the container is unready because it is idle, and starts on demand.
    """

    name: str
    app: str
    source: str = ""
    version: str = ""
    weight: int = 100
    region: str = ""
    http2: bool = False
    hostnames: tuple[str, ...] = ()
    deployment: str = ""
    unready_reason: str = ""
    policy: str = ""
    path: str = ""
    strip_path: bool = False
    created: int = 0
    times: AppTimes = NO_TIMES
    asleep: bool = False


@dataclass(frozen=True, slots=True)
class ContainerProblem:
    """A wrong label, or an entry that a gateway has rejected. `source` is as in the entry."""

    source: str
    message: str


@dataclass(frozen=True, slots=True)
class InventoryMessage:
    """All containers of an agent. `version` starts at 1 in each process and rises with changes.

    Attributes:
        draining: the names of removed containers that still have requests in progress.
    """

    version: int
    containers: tuple[ContainerEntry, ...] = ()
    problems: tuple[ContainerProblem, ...] = ()
    draining: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Poll:
    """A gateway's request for the next inventory.

    Attributes:
        version: the version that the gateway has from this process of the agent, or 0.
        rejected: what the gateway has rejected in that version.
        urls: the URLs of the apps that are new in that version, by app id, for the agent to print.
        idle: the agent's apps that no gateway has had a request for in their idle time.
        wanted: the agent's apps that requests are waiting for.
    """

    version: int = 0
    rejected: tuple[ContainerProblem, ...] = ()
    urls: Mapping[str, str] = field(default_factory=dict)
    idle: frozenset[str] = frozenset()
    wanted: frozenset[str] = frozenset()


def container_name(text: str) -> str:
    """Return `text` if it is a valid container name, or else derive a stable name from it."""
    if _NAME.fullmatch(text):
        return text
    digest = hashlib.sha256(text.encode(errors="replace")).hexdigest()[:12]
    readable = re.sub(r"[^A-Za-z0-9_]+", "-", text).strip("-_")[:51]
    return f"{readable}-{digest}" if readable else digest


_APP_HEADER_VALUES: Final[Memo[str, bytes]] = Memo(
    lambda app_id: quote(app_id, safe="").encode(), MIB, lambda app_id: 4 * len(app_id.encode())
)


def app_header_value(app_id: str) -> bytes:
    """Return the value of `APP_HEADER` for an app."""
    return _APP_HEADER_VALUES[app_id]


def container_host_id(agent_id: str, name: str) -> str:
    """Return a container's host id. It contains a dot, so no enrolled host can have the same id."""
    return f"{agent_id}{_SEPARATOR}{name}"


def split_host_id(host_id: str) -> tuple[str, str]:
    """Return the id of the enrolled host, and the container name or "" for an ordinary host."""
    enrolled_id, _, name = host_id.partition(_SEPARATOR)
    return enrolled_id, name


def encode_inventory(inventory: InventoryMessage) -> bytes:
    """Return an inventory as JSON. Containers beyond the limits are replaced by a problem."""
    entries: list[bytes] = []
    problems = inventory.problems
    draining = _dump(sorted(inventory.draining)[:MAX_CONTAINERS])
    size = len(draining)
    for container in inventory.containers:
        entry = _dump(_entry_to_json(container))
        size += len(entry) + 1
        if len(entries) == MAX_CONTAINERS or size > _MAX_CONTAINER_BYTES:
            omitted = len(inventory.containers) - len(entries)
            message = (
                f"the agent has too many containers, so this one and {omitted - 1} more are not "
                "served; spread the containers over several agents"
            )
            problems = (ContainerProblem(container.source, message), *problems)
            break
        entries.append(entry)
    return b'{"version":%d,"containers":[%b],"problems":%b,"draining":%b}' % (
        inventory.version,
        b",".join(entries),
        _dump(_problems_to_json(problems)),
        draining,
    )


def read_inventory(data: bytes) -> tuple[InventoryMessage, tuple[ContainerProblem, ...]]:
    """Parse an untrusted inventory. Unknown fields are ignored, so that agents can add fields.

    Returns:
        The inventory with its valid entries, and a problem for each invalid entry.

    Raises:
        ValueError: The message as a whole is invalid.
    """
    document = _parse(data, MAX_INVENTORY_BYTES)
    version = _read_integer(document.get("version"), "version", minimum=1)
    containers: dict[str, ContainerEntry] = {}
    invalid: list[ContainerProblem] = []
    for number, fields in enumerate(_read_objects(document, "containers", MAX_CONTAINERS), 1):
        source = _printable(fields.get("source"), _MAX_SOURCE_LENGTH) or f"container {number}"
        try:
            entry = _read_entry(fields, source)
            if containers.setdefault(entry.name, entry) is not entry:
                raise ValueError(f"name {entry.name!a}: another container has the same name")
        except ValueError as error:
            invalid.append(ContainerProblem(source, str(error)))
    problems = _read_problems(document, "problems")
    names = document.get("draining", [])
    if not isinstance(names, list) or len(names) > MAX_CONTAINERS:
        raise ValueError(f"draining: must be a list of at most {MAX_CONTAINERS} names")
    draining = frozenset(check_id("draining", name) for name in names)
    return InventoryMessage(version, tuple(containers.values()), problems, draining), tuple(invalid)


def encode_poll(poll: Poll) -> bytes:
    """Return a poll as JSON."""
    document = {"version": poll.version, "rejected": _problems_to_json(poll.rejected)}
    optional = {"urls": poll.urls, "idle": sorted(poll.idle), "wanted": sorted(poll.wanted)}
    return _dump(document | {name: value for name, value in optional.items() if value})


def read_poll(data: bytes) -> Poll:
    """Parse a poll. Raises ValueError."""
    document = _parse(data, MAX_POLL_BYTES)
    urls = document.get("urls", {})
    if not isinstance(urls, dict) or len(urls) > MAX_URLS:
        raise ValueError(f"urls: must be an object with at most {MAX_URLS} fields")
    return Poll(
        version=_read_integer(document.get("version"), "version", minimum=0),
        rejected=_read_problems(document, "rejected"),
        urls={app: _printable(url, MAX_MESSAGE_LENGTH) for app, url in urls.items()},
        idle=_read_apps(document, "idle"),
        wanted=_read_apps(document, "wanted"),
    )


def _read_apps(document: Mapping[str, object], name: str) -> frozenset[str]:
    apps = document.get(name, [])
    if not isinstance(apps, list) or len(apps) > MAX_CONTAINERS:
        raise ValueError(f"{name}: must be a list of at most {MAX_CONTAINERS} app ids")
    return frozenset(map(check_app_id, apps))


def _dump(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")


def _entry_to_json(entry: ContainerEntry) -> dict[str, object]:
    optional = {
        "source": _printable(entry.source, _MAX_SOURCE_LENGTH),
        "version": entry.version,
        "region": entry.region,
        "http2": entry.http2,
        "hostnames": entry.hostnames,
        "deployment": entry.deployment,
        "policy": entry.policy,
        "path": entry.path,
        "strip_path": entry.strip_path,
        "created": entry.created,
        "unready": entry.unready_reason,
        "asleep": entry.asleep,
        **entry.times._asdict(),
    }
    present = {name: value for name, value in optional.items() if value}
    return {"name": entry.name, "app": entry.app, "weight": entry.weight, **present}


def _problems_to_json(problems: Iterable[ContainerProblem]) -> list[dict[str, str]]:
    return [
        {
            "source": _printable(problem.source, _MAX_SOURCE_LENGTH),
            "message": _printable(problem.message, MAX_MESSAGE_LENGTH),
        }
        for problem in list(problems)[:MAX_PROBLEMS]
    ]


def _parse(data: bytes, max_bytes: int) -> dict[str, object]:
    if len(data) > max_bytes:
        raise ValueError(f"is larger than {max_bytes} bytes")
    return parse_object(data, _MAX_JSON_VALUES)


def _read_integer(value: object, name: str, minimum: int) -> int:
    if type(value) is not int or value not in COUNTER_RANGE[minimum:]:
        raise ValueError(f"{name}: must be an integer from {minimum} to 2**53 - 1")
    return value


def _read_objects(document: Mapping[str, object], name: str, limit: int) -> list[dict[str, object]]:
    """Return a list of objects. Any other item becomes an empty object, which lacks all fields."""
    items = document.get(name, [])
    if not isinstance(items, list) or len(items) > limit:
        raise ValueError(f"{name}: must be a list of at most {limit} objects")
    return [item if isinstance(item, dict) else {} for item in items]


def _read_problems(document: Mapping[str, object], name: str) -> tuple[ContainerProblem, ...]:
    return tuple(
        ContainerProblem(
            source=_printable(fields.get("source"), _MAX_SOURCE_LENGTH),
            message=_printable(fields.get("message"), MAX_MESSAGE_LENGTH),
        )
        for fields in _read_objects(document, name, MAX_PROBLEMS)
    )


def _read_entry(fields: Mapping[str, object], source: str) -> ContainerEntry:
    weight = fields.get("weight", 100)
    if type(weight) is not int or weight not in WEIGHT_RANGE:
        raise ValueError(f"weight: must be {WEIGHT_RANGE.start} to {WEIGHT_RANGE.stop - 1}")
    deployment = _read_text(fields, "deployment")
    policy = _read_text(fields, "policy")
    unready_reason = _read_text(fields, "unready")
    if unready_reason and unready_reason not in UNREADY_REASONS:
        unready_reason = APP_UNREACHABLE  # a newer agent may know more reasons
    return ContainerEntry(
        name=check_id("name", fields.get("name")),
        app=check_app_id(fields.get("app")),
        source=source,
        version=_read_text(fields, "version"),
        weight=weight,
        region=_read_text(fields, "region"),
        http2=_read_flag(fields, "http2"),
        hostnames=_read_hostnames(fields.get("hostnames", [])),
        deployment=deployment and check_id("deployment", deployment),
        unready_reason=unready_reason,
        policy=policy and check_id("policy", policy),
        path=check_path(fields["path"]) if "path" in fields else "",
        strip_path=_read_flag(fields, "strip_path"),
        created=_read_integer(fields.get("created", 0), "created", minimum=0),
        times=_read_times(fields),
        asleep=_read_flag(fields, "asleep"),
    )


def _read_times(fields: Mapping[str, object]) -> AppTimes:
    if fields.keys().isdisjoint(AppTimes._fields):
        return NO_TIMES
    times = AppTimes(*(_read_integer(fields.get(name, 0), name, 0) for name in AppTimes._fields))
    for name, value, limit in zip(AppTimes._fields, times, MAX_TIMES, strict=True):
        if value > limit:
            raise ValueError(f"{name}: must be at most {limit}")
    return times


def _read_flag(fields: Mapping[str, object], name: str) -> bool:
    flag = fields.get(name, False)
    if not isinstance(flag, bool):
        raise ValueError(f"{name}: must be true or false")
    return flag


def _read_text(fields: Mapping[str, object], name: str) -> str:
    text = fields.get(name, "")
    if not isinstance(text, str) or len(text.encode()) > MAX_TEXT_BYTES or not text.isprintable():
        raise ValueError(f"{name}: must be printable text of at most {MAX_TEXT_BYTES} bytes")
    return text


def _read_hostnames(names: object) -> tuple[str, ...]:
    """Check only the size of hostnames, because their syntax is checked when they are claimed."""
    if not isinstance(names, list) or len(names) > MAX_HOSTNAMES:
        raise ValueError(f"hostnames: must be a list of at most {MAX_HOSTNAMES} hostnames")
    for name in names:
        if not (isinstance(name, str) and len(name) <= _MAX_HOSTNAME_LENGTH and name.isprintable()):
            raise ValueError(
                f"hostnames: each must be printable and at most {_MAX_HOSTNAME_LENGTH} characters"
            )
    return tuple(dict.fromkeys(names))


def _printable(value: object, max_length: int) -> str:
    """Return untrusted text as printable ASCII, which is safe for logs and terminals."""
    return re.sub(r"[^ -~]", "?", value[:max_length]) if isinstance(value, str) else ""
