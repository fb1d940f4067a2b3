"""What the sign-in gate and the control plane send each other."""

from typing import Final, NamedTuple

from smartgw.features.sign_in.data.sign_outs import SignOut
from smartgw.proxy.plugins.passwords import CheckPassword
from smartgw.proxy.worker.topics import ChannelEvent, KeyedTopic, Rpc, Stage


class UserQuery(NamedTuple):
    """A name in the `sign_in` entry of an app, with `rule`, `route` and `realm` as in a ticket.

    Attributes:
        accounts: The accounts of the browser's logins.
    """

    tenant: str
    app_id: str
    rule: str
    route: str
    name: bytes
    client: str
    realm: str
    accounts: tuple[str, ...]


class UserHash(NamedTuple):
    """A check that lacks only the password, and the tenant as the data plane spells it.

    Attributes:
        is_allowed: Whether the `ip_filter` plugins of the platform, the app and the route admit the
            client, who may have obtained the form at another address.
        session_seconds: The entry's setting.
        names: The username of each account in the query that the entry lists.
        is_platform: Whether the entry is one of the platform-wide plugins.
    """

    check: CheckPassword
    tenant: str
    is_allowed: bool
    is_platform: bool
    session_seconds: int
    names: dict[str, str]


class PersonQuery(NamedTuple):
    """A visitor of an app, as the provider has identified them."""

    app_id: str
    email: str
    groups: frozenset[str]


FIND_USER: Final = Rpc[UserQuery, UserHash | None]("find user")
"""Asks a data plane, which has the rules with their secrets. None if the entry no longer exists."""
ADMITS_PERSON: Final = Rpc[PersonQuery, bool]("admits person")
"""Asks a data plane whether any entry of the app lists the visitor."""
CLAIM_CODE: Final = Rpc[str, bool]("claim sign-in code")
"""Marks a code as used on all gateways. Returns whether this is its first use."""
DENIED: Final = ChannelEvent[dict[str, str]]("sign-in denied")
"""The audit fields of a visitor whom a rule has rejected."""
SIGN_OUT: Final = Rpc[SignOut, bool]("sign out")
"""Ends a session on all gateways. Returns False if that could not be stored."""
SIGN_OUT_RECORDS: Final = KeyedTopic[SignOut]("sign-outs", Stage.API_KEYS)
LINK_APPS: Final = KeyedTopic[str]("links", Stage.API_KEYS)
"""The app of each link that has not been revoked, by the link's ID."""
