"""The records of enrollments, enrollment tokens and drained hosts (contract 1.4, 11.1, 13.5).

A token's record lists the hosts that it has enrolled, so one write enrolls a host, and deleting
the token revokes all of them.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from smartgw.base.codec import OPTIONAL, Codec, UnixSeconds, as_tuple, stored_as
from smartgw.control.api.fields import AppId, Id, judged
from smartgw.features.hosts.tokens import MAX_USES, EnrolmentToken, check_digest
from smartgw.state.desired import Desired
from smartgw.state.kinds import Kind
from smartgw_hosts.protocol.enrolment import Enrolment, check_patterns
from smartgw_hosts.protocol.identity import PublicKey

TOKENS: Final = "tokens"
"""The first word of their keys."""

AppPatterns = Annotated[list[AppId], judged(lambda apps: check_patterns(tuple(apps)))]
Digest = Annotated[str, judged(check_digest)]
TokenUses = Annotated[int, Field(ge=1, le=MAX_USES)]
HostPrefix = Id | Literal[""]
_PublicKey = Annotated[PublicKey, stored_as(str, load=PublicKey.parse, dump=str)]


def token_key(cluster: str, token_id: str) -> str:
    """Return the key of a token."""
    return f"{TOKENS}.{cluster}.{token_id}"


_TOKEN: Final = Codec(
    EnrolmentToken,
    first=("token_id", "cluster"),
    exclude=("ephemeral",),
    types={
        "token_id": Id,
        "cluster": Id,
        "digest": Digest,
        "apps": Annotated[tuple[str, ...], as_tuple(AppPatterns)],
        "uses": TokenUses,
        "expires": UnixSeconds,
        "prefix": HostPrefix,
        "hosts": Annotated[
            Any, stored_as(dict[Id, _PublicKey], load=lambda hosts: (*hosts.items(),), dump=dict)
        ],
        "ended": Annotated[int, Field(ge=0), OPTIONAL],
    },
)


def _read_token(stored: Mapping[str, Any]) -> EnrolmentToken:
    # Only ephemeral tokens have the field `ended`, so that earlier versions can read all others.
    return _TOKEN.load(stored, ephemeral="ended" in stored)


def _write_token(token: EnrolmentToken) -> dict[str, Any]:
    stored = _TOKEN.dump(token, include_defaults=True)
    if not token.ephemeral:
        del stored["ended"]
    return stored


DRAINS: Final = "drains"
MAX_DRAINS: Final = 10_000


@dataclass(frozen=True, slots=True)
class HostDrain:
    """An operator has drained this host, so the gateways of its cluster send it no new callers."""

    cluster: Id
    host_id: Id

    @property
    def key(self) -> str:
        return f"{DRAINS}.{self.cluster}.{self.host_id}"


ENROLMENTS: Final = "enrolments"
MAX_PATTERNS: Final = 1_000


def enrolment_key(cluster: str, host_id: str) -> str:
    """Return the key of a host's enrolment. Host ids are unique within their cluster."""
    return f"{ENROLMENTS}.{cluster}.{host_id}"


_ENROLMENT: Final = Codec(
    Enrolment,
    types={
        "host_id": Id,
        "key": _PublicKey,
        "cluster": Id,
        "apps": Annotated[
            tuple[str, ...], as_tuple(Annotated[AppPatterns, Field(max_length=MAX_PATTERNS)])
        ],
        "expires": UnixSeconds | None,
    },
)
_DRAIN: Final = Codec(HostDrain)


def drained_hosts(desired: Desired) -> list[HostDrain]:
    """Return the drained hosts of all clusters."""
    return [*filter(None, (desired.get(key, HostDrain) for key in desired.listed(DRAINS)))]


KINDS: Final = (
    Kind(
        prefix=ENROLMENTS,
        model=Enrolment,
        key=lambda enrolment: enrolment_key(enrolment.cluster, enrolment.host_id),
        read=_ENROLMENT.load,
        write=_ENROLMENT.dump,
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
        read=_read_token,
        write=_write_token,
        describe="enrolment token {}".format,
        listed=lambda _: True,
    ),
    Kind(
        prefix=DRAINS,
        model=HostDrain,
        key=attrgetter("key"),
        read=_DRAIN.load,
        write=_DRAIN.dump,
        describe="drain of host {}".format,
        listed=lambda _: True,
    ),
)
