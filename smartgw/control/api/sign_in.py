"""Signs the operators' page in: a code that is good once, then a token (contract 17.18, 17.19).

It may only read, or do what its maker may. No token is stored: every gateway with the same identity
verifies it, also after a restart.
"""

import hmac
import json
import re
import secrets
from hashlib import blake2b
from typing import Final

from smartgw.base.rights import EVERY_RIGHT, Right, ServiceRights
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw_hosts.protocol.identity import Identity, decode64, encode64

CODE_SECONDS: Final = 120.0
TOKEN_SECONDS: Final = 12 * 3600.0
MAX_CODES: Final = 64
READER: Final = "page"
"""The issuer of a caller that may only read."""
_CONTEXT: Final = b"smartgw/page/v1"
_FIELD: Final = re.compile(
    r"Bearer (smartgw-page-([0-9]{1,12})-([0-9a-f]{16})(?:\.([\w-]{1,8000}))?)-([0-9a-f]{64})",
    re.ASCII,
)


class PageSignIn:
    """Makes codes and tokens, and verifies them. `identity` is None for tokens that end with this
    process. Times are in Unix seconds.
    """

    def __init__(self, identity: Identity | None) -> None:
        # The signature of a context that is signed for nothing else is known to nobody else.
        secret = secrets.token_bytes(32) if identity is None else identity.sign(_CONTEXT, b"")
        self._key = blake2b(secret, digest_size=32).digest()
        self._codes: dict[str, tuple[float, Caller | None]] = {}

    def code(self, now: float, maker: Caller | None = None) -> str:
        """Return a new code. The oldest one ends if there are too many.

        `maker`: the page may do what this caller may. Without one it may only read.
        """
        if len(self._codes) >= MAX_CODES:
            del self._codes[next(iter(self._codes))]
        code = secrets.token_urlsafe(32)
        self._codes[code] = now + CODE_SECONDS, maker
        return code

    def token(self, code: str, now: float) -> str | None:
        """Exchange a code for a token. Return None for one that is unknown, used or too old."""
        end, maker = self._codes.pop(code, (0.0, None))
        if end <= now:
            return None
        text = f"smartgw-page-{int(now + TOKEN_SECONDS)}-{secrets.token_hex(8)}"
        if maker is not None:
            named = [maker.issuer, maker.subject, *sorted(EVERY_RIGHT - maker.rights.may)]
            text += f".{encode64(json.dumps(named).encode())}"
        return f"{text}-{self._proof(text)}"

    def caller(self, field: str, now: float) -> Caller | None:
        """Return the page that sends this Authorization field, or None."""
        found = _FIELD.fullmatch(field)
        if found is None or not hmac.compare_digest(self._proof(found[1]), found[5]):
            return None
        if int(found[2]) <= now:
            return None
        reader = (READER, found[3], *EVERY_RIGHT - {Right.READ})
        named = reader if found[4] is None else json.loads(decode64(found[4]))
        issuer, subject, *denied = named
        rights = ServiceRights(may=EVERY_RIGHT.difference(denied))
        return Caller(Role.SERVICE, issuer, subject, subject, rights=rights)

    def _proof(self, text: str) -> str:
        return hmac.new(self._key, text.encode(), "sha256").hexdigest()
