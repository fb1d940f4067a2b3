"""Decides which token a command sends to which gateway (12.4, 10.1).

| the token of | is shown to |
|---|---|
| an option or a variable | the gateway that an option or a variable names, else the local one |
| a demo | the gateways that its own demo.json names |
| the operator of the machine | a gateway on it that has proved to have this token |
"""

import argparse
import hmac
import json
import os
import re
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from errno import EPERM
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import unquote

from smartgw.cli.errors import CommandError
from smartgw.cli.operator_proof import FILE_NAME, proof
from smartgw_hosts.protocol.addresses import authority_of

TOKEN_VARIABLE = "SMARTGW_TOKEN"
TOKEN_FILE_VARIABLE = "SMARTGW_TOKEN_FILE"
MAX_TOKEN = 16_384
MAX_DEMO = 1 << 20
# RFC 6750 2.1.
_TOKEN = re.compile(r"[A-Za-z0-9._~+/-]+=*")
_CHALLENGE = re.compile(r'operator="([^"]*)", proof="([0-9a-f]{64})"')


@dataclass(frozen=True, slots=True)
class DemoCredentials:
    """The content of demo.json: the gateways' internal listeners, and a token for each role."""

    addresses: tuple[str, ...] = ()
    tokens: Mapping[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, slots=True)
class Reached:
    """Both ends of a connection to a gateway."""

    own_host: str
    host: str
    port: int

    @property
    def address(self) -> str:
        return authority_of(self.host, self.port)

    @property
    def here(self) -> bool:
        """Whether the gateway is on this machine."""
        return ip_address(self.host).is_loopback or self.host == self.own_host


def demo(folder: Path, *, named: bool) -> DemoCredentials:
    """Read the demo.json of a folder. The result is empty if there is none, or if it is invalid.

    `named`: the user named the folder. Otherwise a file of another user is ignored.
    """
    try:
        data = read_own(folder / "demo.json", MAX_DEMO, foreign=named)
        facts = json.loads(data)
        addresses = tuple(str(cluster["internal"]) for cluster in facts["clusters"])
        tokens = {
            role: token
            for role, token in (facts.get("tokens") or {}).items()
            if isinstance(token, str) and _TOKEN.fullmatch(token)
        }
        return DemoCredentials(addresses, tokens)
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return DemoCredentials()


def own_users() -> set[int]:
    """Return the ids of the current user. Whoever became root by sudo is still the same person."""
    return {os.geteuid(), int(os.environ.get("SUDO_UID") or os.geteuid())}


def read_own(path: Path, most: int, *, foreign: bool = False) -> bytes:
    """Read a regular file. Raises OSError.

    Unless `foreign` is true, this includes a file that another user could have written.
    """
    with open(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK), "rb") as file:
        found = os.fstat(file.fileno())
        own = found.st_uid in own_users() and not found.st_mode & 0o022
        if not stat.S_ISREG(found.st_mode) or not (foreign or own):
            raise PermissionError(EPERM, "another user wrote it, or could have", str(path))
        return file.read(most)


def given_by(args: argparse.Namespace) -> str | None:
    """Return the option that contains a token, or None."""
    if args.token is not None:
        return "--token"
    return None if args.token_file is None else "--token-file"


def named(args: argparse.Namespace) -> str | None:
    """Return the token from an option or a variable, or None. Raises CommandError."""
    if args.token is not None:
        return _checked("--token", str(args.token))
    path = args.token_file
    if path is None:
        if token := os.environ.get(TOKEN_VARIABLE):
            return _checked(f"${TOKEN_VARIABLE}", token)
        path = os.environ.get(TOKEN_FILE_VARIABLE)
    if not path:
        return None
    try:
        with open(path, encoding="ascii") as file:
            return _checked(str(path), file.read(MAX_TOKEN + 1).strip())
    except (OSError, UnicodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "is no text"
        raise CommandError(f"{path}: the token cannot be read: {reason}") from None


def _checked(where: str, token: str) -> str:
    """Return a token if it has a valid form. The error does not show any part of it."""
    if len(token) > MAX_TOKEN or not _TOKEN.fullmatch(token):
        raise CommandError(f"{where}: holds no token; put one there, as `smartgw token` prints it")
    return token


def is_readable(host: str, reached: Reached) -> bool:
    """Return whether others could read a token on a plain HTTP connection, because `host` is
    public.

    An IP address that the user wrote is accepted, a name that leads to a public address is not.
    """
    try:
        ip_address(host)
    except ValueError:
        return ip_address(reached.host).is_global
    return False


def of_operator(challenge: str, nonce: str, reached: Reached) -> str | None:
    """Return the operator's token for a gateway that has proven to know it, or None.

    `challenge` is the WWW-Authenticate field of its 401, which names the file. `nonce` is what was
    sent.
    """
    found = _CHALLENGE.search(challenge)
    path = Path(unquote(found[1])) if found else Path()
    # Anybody may answer 401, and have us open what they like.
    if found is None or path.name != FILE_NAME or not reached.here:
        return None
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOFOLLOW)
        with open(descriptor, encoding="ascii") as file:
            mode = os.fstat(descriptor).st_mode
            if not stat.S_ISREG(mode) or mode & 0o077:
                return None
            token = str(json.loads(file.read(MAX_TOKEN))["token"])
    except (OSError, ValueError, LookupError, TypeError):
        return None
    wanted = proof(token, nonce, reached.host, reached.port)
    proven = wanted is not None and hmac.compare_digest(wanted, found[2])
    return token if proven and _TOKEN.fullmatch(token) else None
