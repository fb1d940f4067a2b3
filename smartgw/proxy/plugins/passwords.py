"""The password operation that `basic_auth` and `sign_in` share. `password_checks.py` performs it.

A plugin returns `Users.check(...)` from `request`, and passes the result to `password_refusal` in
`resume_request`.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass

from smartgw.base.capacity import CapacityLimit
from smartgw.base.errors import Reason
from smartgw.proxy.plugins.plugin import PluginOperation, PluginRefusal
from smartgw.proxy.plugins.scrypt import NO_PASSWORD
from smartgw.transport.exchange import Exchange


@dataclass(frozen=True, repr=False)
class CheckPassword(PluginOperation):
    """Compares a password with its hash. The result is a `Verdict`.

    Attributes:
        exists: False if the name is unknown. The check takes as long, but always fails.
        is_login: False if the check admits nobody, and only tells whose password this is.
    """

    password: bytes
    hashed: str
    name: bytes = b""
    exists: bool = True
    is_login: bool = True

    def digest(self, key: bytes, size: int) -> bytes:
        """Return a value that identifies the check. Without the hash, it cannot be computed."""
        # A name can be unknown to one entry, and have the borrowed hash in another.
        fields = (self.hashed.encode(), self.exists, len(self.name), self.name, self.password)
        text = b"%s %d %d %s%s" % fields
        return hashlib.blake2b(text, key=key, digest_size=size).digest()


@dataclass(frozen=True)
class Throttled:
    """The client's address may not try a password, right or wrong, for `seconds`."""

    seconds: int


@dataclass(frozen=True)
class Busy:
    """Too many other addresses are waiting for a password check."""


Verdict = bool | Throttled | Busy
"""Whether a password is right, or why it was not checked. Only `is True` may admit a client."""


class Users:
    """Password hashes by username."""

    def __init__(self, hashes: Mapping[bytes, str]) -> None:
        self._hashes = hashes
        self._decoys = sorted(hashes.values()) or [NO_PASSWORD]
        self._decoy_key = hashlib.blake2b(" ".join(self._decoys).encode()).digest()

    def check(self, name: bytes, password: bytes) -> CheckPassword:
        """Return the operation that checks a user's password.

        An unknown name borrows a real user's hash, the same one on every gateway. Timing then does
        not reveal which names exist, even if the hashes differ in algorithm or cost.
        """
        choice = hashlib.blake2b(name, key=self._decoy_key, digest_size=4).digest()
        decoy = self._decoys[int.from_bytes(choice, "big") % len(self._decoys)]
        return CheckPassword(password, self._hashes.get(name, decoy), name, name in self._hashes)


def password_refusal(
    exchange: Exchange, result: object, wrong: PluginRefusal
) -> PluginRefusal | None:
    """Return the refusal for a result of `CheckPassword`, or None if the password is right.

    Args:
        wrong: the refusal for a wrong password.
    """
    if result is True:
        return None
    if isinstance(result, Throttled):
        exchange.retry_after = result.seconds
        return PluginRefusal(Reason.TOO_MANY_GUESSES, f"retry in {result.seconds} s")
    if isinstance(result, Busy):
        exchange.exceeded_limit = CapacityLimit.PASSWORD_CHECKS
        return PluginRefusal(Reason.OVERLOADED)
    return wrong
