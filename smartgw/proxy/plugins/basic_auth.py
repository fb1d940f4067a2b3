"""The plugin `basic_auth`: a door with names and passwords (RFC 7617)."""

import base64
import binascii
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.base.secrets import secret_in
from smartgw.proxy.plugins.plugin import Ask, Outcome, Plugin, PluginForm, PluginRefusal
from smartgw.proxy.plugins.scrypt import MAX_BCRYPT_COST, decoy_hash, is_hash
from smartgw.routing.rules.routed import Routed

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

_MAX_USERS: Final = 100
_MAX_TEXT: Final = 200


@dataclass(frozen=True, repr=False)
class CheckPassword(Ask):
    """Compares a password with its hash.

    The result is a bool, or BUSY if too many others are being checked.
    """

    password: bytes
    hashed: str


BUSY: Final = "busy"


class BasicAuthPlugin(Plugin):
    """Asks for a name and a password. The app gets them too."""

    guard = True

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        realm = settings.text("realm", _MAX_TEXT, "login")
        if not realm.isprintable() or not realm.isascii() or '"' in realm or "\\" in realm:
            settings.refuse("realm", "must be plain ASCII without quotes")
        challenge = f'WWW-Authenticate: Basic realm="{realm}", charset="UTF-8"'
        self._refusal = PluginRefusal(
            Reason.PASSWORD_REQUIRED, lines=(challenge.encode("ascii", "replace"),)
        )
        self._hashes: dict[bytes, str] = {}
        users = settings.form("users")
        for name in users:
            hashed = settings.revealed(written := users.text(name, _MAX_TEXT))
            # While rules are only checked, a secret is still its name.
            is_name = hashed is written and secret_in(written)[1] is not None
            if not is_name and not is_hash(hashed):
                users.refuse(
                    name,
                    "must be a hash from `smartgw hash`, or a bcrypt hash (`htpasswd -nB`) with a "
                    f"cost of 4 to {MAX_BCRYPT_COST}",
                )
            if ":" in name or not name:
                users.refuse(name, "must be a name without colons")
            self._hashes[name.encode(errors="replace")] = hashed
        self._decoy = decoy_hash(self._hashes.values())
        if not 0 < len(self._hashes) <= _MAX_USERS:
            settings.refuse("users", f'must be 1 to {_MAX_USERS} users: {{"anna": "$scrypt$..."}}')

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        name, password = _credentials(exchange.request.lines)
        if name is None:
            return self._refusal
        hashed = self._hashes.get(name)
        if hashed is None:
            # As slow as a wrong password, so that names cannot be guessed one by one.
            # With the name in it, no other name's result is remembered for this one.
            return CheckPassword(name + b":" + password, self._decoy)
        return CheckPassword(password, hashed)

    def told(self, exchange: "Exchange", routed: Routed, result: object) -> Outcome:
        if result == BUSY:
            exchange.reached = CapacityLimit.PASSWORD_CHECKS
            return PluginRefusal(Reason.OVERLOADED)
        if result is not True:
            return self._refusal
        routed.user = _credentials(exchange.request.lines)[0] or b""
        return None


def _credentials(lines: list[bytes]) -> tuple[bytes | None, bytes]:
    """Return name and password of a request. The name is None without valid ones."""
    values = [line[14:].strip(b" \t") for line in lines if line[:14].lower() == b"authorization:"]
    if len(values) != 1 or values[0][:6].lower() != b"basic ":
        return None, b""
    try:
        name, colon, password = base64.b64decode(values[0][6:].strip(), validate=True).partition(
            b":"
        )
    except binascii.Error:
        return None, b""
    return name if colon else None, password
