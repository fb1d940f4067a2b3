"""The records of enrolment tokens (contract 13.5).

A record has the hosts that the token has enrolled. So one write enrols a host, and the deletion of
the token takes back all of them.
"""

from collections.abc import Mapping
from typing import Any, Final

from smartgw.features.hosts.tokens import EnrolmentToken, check_digest
from smartgw_hosts.protocol.enrolment import check_patterns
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
