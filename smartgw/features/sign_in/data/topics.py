"""What the sign-in gate and the control plane send each other."""

from typing import Final, NamedTuple

from smartgw.features.sign_in.data.sign_outs import SignOut
from smartgw.proxy.plugins.passwords import CheckPassword
from smartgw.proxy.worker.topics import ChannelEvent, KeyedTopic, Rpc, Stage


class UserQuery(NamedTuple):
    """A name in the `sign_in` entry of an app. `rule` and `route` are as in a ticket."""

    tenant: str
    app_id: str
    rule: str
    route: str
    name: bytes
    client: str


class UserHash(NamedTuple):
    """A check that lacks only the password, and the tenant as the data plane spells it.

    Attributes:
        is_allowed: Whether the `ip_filter` plugins of the platform, the app and the route admit the
            client, who may have obtained the form at another address.
    """

    check: CheckPassword
    tenant: str
    is_allowed: bool


FIND_USER: Final = Rpc[UserQuery, UserHash | None]("find user")
"""Asks a data plane, which has the rules with their secrets. None if the entry no longer exists."""
CLAIM_CODE: Final = Rpc[str, bool]("claim sign-in code")
"""Marks a code as used on all gateways. Returns whether this is its first use."""
DENIED: Final = ChannelEvent[dict[str, str]]("sign-in denied")
"""The audit fields of a visitor whom a rule has rejected."""
SIGN_OUT: Final = Rpc[SignOut, bool]("sign out")
"""Ends a session on all gateways. Returns False if that could not be stored."""
SIGN_OUT_RECORDS: Final = KeyedTopic[SignOut]("sign-outs", Stage.API_KEYS)
