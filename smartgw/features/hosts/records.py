"""The records of enrollments, enrollment tokens and drained hosts (contract 1.4, 11.1, 13.5).

A token's record lists the hosts that it has enrolled, so one write enrolls a host, and deleting
the token revokes all of them.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from operator import attrgetter
from typing import Any, Final, cast

from smartgw.features.hosts.tokens import EnrolmentToken, check_digest
from smartgw.state.desired import Desired
from smartgw.state.kinds import Kind
from smartgw_hosts.protocol.enrolment import Enrolment, check_patterns
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id, check_id
from smartgw_hosts.protocol.strict_json import check_members

TOKENS: Final = "tokens"
"""The first word of their keys."""
MAX_USES: Final = 400
"""Hosts that fit into a record."""

_MEMBERS = frozenset(
    ("v", "token_id", "cluster", "digest", "apps", "uses", "expires", "prefix", "hosts", "ended")
)


def token_key(cluster: str, token_id: str) -> str:
    """Return the key of a token."""
    return f"{TOKENS}.{cluster}.{token_id}"


def token_members(token: EnrolmentToken) -> dict[str, Any]:
    """Return a token as JSON."""
    return {
        "token_id": token.token_id,
        "cluster": token.cluster,
        "digest": token.digest,
        "apps": token.apps,
        "uses": token.uses,
        "expires": token.expires,
        "prefix": token.prefix,
        "hosts": {host_id: key.text for host_id, key in token.hosts},
        # So that earlier versions can read all others.
        **({"ended": token.ended} if token.ephemeral else {}),
    }


def token_of(members: Mapping[str, Any]) -> EnrolmentToken:
    """Parse the result of `token_members`. Raises ValueError."""
    ended = members.get("ended")
    check_members({**members, "ended": ended}, _MEMBERS)
    apps, uses, expires, hosts = (members[name] for name in ("apps", "uses", "expires", "hosts"))
    if not isinstance(apps, list) or not isinstance(hosts, dict):
        raise ValueError("apps: must be a list, and hosts an object")
    if type(uses) is not int or not 1 <= uses <= MAX_USES:
        raise ValueError(f"uses: must be 1 to {MAX_USES}")
    if type(expires) not in (int, float):
        raise ValueError("expires: must be Unix seconds")
    if ended is not None and not (type(ended) is int and ended >= 0):
        raise ValueError("ended: must be a number from 0")
    prefix = members["prefix"]
    return EnrolmentToken(
        token_id=check_id("token id", members["token_id"]),
        digest=check_digest(members["digest"]),
        apps=check_patterns(tuple(map(check_app_id, apps))),
        uses=uses,
        expires=float(expires),
        prefix=check_id("prefix", prefix) if prefix != "" else "",
        cluster=check_id("cluster", members["cluster"]),
        hosts=tuple(
            (check_id("host id", one), PublicKey.parse(str(key))) for one, key in hosts.items()
        ),
        ephemeral=ended is not None,
        ended=ended or 0,
    )


DRAINS: Final = "drains"
MAX_DRAINS: Final = 10_000


@dataclass(frozen=True, slots=True)
class HostDrain:
    """An operator has drained this host, so the gateways of its cluster send it no new callers."""

    cluster: str
    host_id: str

    @property
    def key(self) -> str:
        return f"{DRAINS}.{self.cluster}.{self.host_id}"


def read_drain(fields: Mapping[str, Any]) -> HostDrain:
    """Parse a stored drain. Raises ValueError."""
    check_members(fields, frozenset(("v", "cluster", "host_id")))
    return HostDrain(check_id("cluster", fields["cluster"]), check_id("host id", fields["host_id"]))


ENROLMENTS: Final = "enrolments"
MAX_PATTERNS: Final = 1_000
_ENROLMENT_MEMBERS = frozenset(("v", "host_id", "key", "cluster", "apps", "expires"))


def enrolment_key(cluster: str, host_id: str) -> str:
    """Return the key of a host's enrolment. Host ids are unique within their cluster."""
    return f"{ENROLMENTS}.{cluster}.{host_id}"


def read_enrolment(members: Mapping[str, object]) -> Enrolment:
    """Parse a stored enrollment. Raises ValueError."""
    check_members(members, _ENROLMENT_MEMBERS)
    key, expires = members["key"], members["expires"]
    if expires is not None and type(expires) not in (int, float):
        raise ValueError("expires: must be Unix seconds, or null")
    return Enrolment(
        host_id=check_id("host id", members["host_id"]),
        key=PublicKey.parse(str(key)),
        cluster=check_id("cluster", members["cluster"]),
        apps=check_patterns(tuple(map(check_app_id, read_texts(members, "apps", MAX_PATTERNS)))),
        expires=None if expires is None else float(cast("float", expires)),
    )


def read_texts(members: Mapping[str, object], name: str, most: int) -> tuple[str, ...]:
    """Return a field that lists strings. Raises ValueError."""
    values = members[name]
    if not isinstance(values, list) or len(values) > most:
        raise ValueError(f"{name}: must be a list of at most {most}")
    if not set(map(type, values)) <= {str}:
        raise ValueError(f"{name}: must be a list of strings")
    return tuple(values)


def _enrolment_members(enrolment: Enrolment) -> dict[str, Any]:
    return {
        "host_id": enrolment.host_id,
        "key": enrolment.key.text,
        "cluster": enrolment.cluster,
        "apps": enrolment.apps,
        "expires": enrolment.expires,
    }


def drained_hosts(desired: Desired) -> list[HostDrain]:
    """Return the drained hosts of all clusters."""
    return [*filter(None, (desired.get(key, HostDrain) for key in desired.listed(DRAINS)))]


KINDS: Final = (
    Kind(
        prefix=ENROLMENTS,
        model=Enrolment,
        key=lambda enrolment: enrolment_key(enrolment.cluster, enrolment.host_id),
        read=read_enrolment,
        write=_enrolment_members,
        describe=lambda name: (
            f"enrolment {name}" if name.count(".") == 1 else f"{ENROLMENTS}.{name}"
        ),
        history="kept",
        baseline=True,
    ),
    Kind(
        prefix=TOKENS,
        model=EnrolmentToken,
        key=lambda token: token_key(token.cluster, token.token_id),
        read=token_of,
        write=token_members,
        describe="enrolment token {}".format,
        listed=lambda _: True,
    ),
    Kind(
        prefix=DRAINS,
        model=HostDrain,
        key=attrgetter("key"),
        read=read_drain,
        write=asdict,
        describe="drain of host {}".format,
        listed=lambda _: True,
    ),
)
