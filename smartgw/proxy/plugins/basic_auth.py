"""The plugin `basic_auth` (RFC 7617)."""

import base64
import binascii
from typing import Final

from smartgw.base.errors import Reason
from smartgw.base.secrets import split_secret_reference
from smartgw.proxy.plugins.passwords import Users, password_refusal
from smartgw.proxy.plugins.plugin import (
    Outcome,
    Plugin,
    PluginRefusal,
    PluginSettings,
)
from smartgw.proxy.plugins.scrypt import MAX_BCRYPT_COST, is_hash
from smartgw.routing.rules.plugin_entry import Admits
from smartgw.routing.rules.routed import Routed
from smartgw.transport.exchange import Exchange

_MAX_USERS: Final = 100
_MAX_TEXT: Final = 200


class BasicAuthPlugin(Plugin):
    """Requires HTTP Basic credentials, which are also passed on to the app."""

    guard = True
    prompts = True
    depends_on = "whether the password is correct"

    def __init__(self, settings: PluginSettings) -> None:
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
            hashed = settings.resolve_secret(raw_value := users.text(name, _MAX_TEXT))
            # During validation, a secret reference is not resolved yet.
            is_secret_reference = (
                hashed is raw_value and split_secret_reference(raw_value)[1] is not None
            )
            if not is_secret_reference and not is_hash(hashed):
                users.refuse(
                    name,
                    "must be a hash from `smartgw secrets hash-password`, or a bcrypt hash "
                    "(`htpasswd -nB`) with a "
                    f"cost of 4 to {MAX_BCRYPT_COST}",
                )
            if ":" in name or not name:
                users.refuse(name, "must be a name without colons")
            self._hashes[name.encode(errors="replace")] = hashed
        self._users = Users(self._hashes)
        if not 0 < len(self._hashes) <= _MAX_USERS:
            settings.refuse("users", f'must be 1 to {_MAX_USERS} users: {{"anna": "$scrypt$..."}}')

    def admits(self) -> Admits:
        passwords = frozenset((name.decode(), hashed) for name, hashed in self._hashes.items())
        names = frozenset(name for name, _ in passwords)
        return Admits(credential="a password", allowed=names, passwords=passwords)

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        name, password = _credentials(exchange.request.lines)
        if name is None:
            return self._refusal
        return self._users.check(name, password)

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        if refusal := password_refusal(exchange, result, self._refusal):
            return refusal
        routed.user = _credentials(exchange.request.lines)[0] or b""
        return None


def _credentials(lines: list[bytes]) -> tuple[bytes | None, bytes]:
    """Return a request's username and password. The name is None if they are malformed."""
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
