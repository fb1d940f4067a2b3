"""Decides which token a command sends to which gateway.

| Token source | Sent to |
|---|---|
| An option or variable | The selected endpoint or context, or else the local gateway |
| A saved context | The endpoint of that context |
| The operator token file | A local gateway that has proved that it knows the token |

A demo never receives a token from a variable.
"""

import argparse
import hmac
import json
import os
import re
import stat
from dataclasses import dataclass
from errno import EPERM
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import unquote

from smartgw.client.errors import CommandError
from smartgw.client.operator_proof import FILE_NAME, proof
from smartgw_hosts import system
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.text import read_text

TOKEN_VARIABLE = "SMARTGW_TOKEN"
TOKEN_FILE_VARIABLE = "SMARTGW_TOKEN_FILE"
MAX_TOKEN_LENGTH = 16_384
# RFC 6750 2.1.
_TOKEN = re.compile(r"[A-Za-z0-9._~+/-]+=*")
_CHALLENGE = re.compile(r'operator="([^"]*)", proof="([0-9a-f]{64})"')


@dataclass(frozen=True, slots=True)
class ConnectionAddresses:
    """The local and remote addresses of a connection to a gateway."""

    local_host: str
    host: str
    port: int

    @property
    def address(self) -> str:
        return format_authority(self.host, self.port)

    @property
    def is_local(self) -> bool:
        """Whether the gateway is on this machine."""
        return ip_address(self.host).is_loopback or self.host == self.local_host


def current_user_ids() -> set[int]:
    """Return the current user's IDs, including the original user ID under sudo."""
    return {system.user_id(), int(os.environ.get("SUDO_UID") or system.user_id())}


def read_trusted_file(path: Path, max_bytes: int, *, allow_other_owner: bool = False) -> bytes:
    """Read up to `max_bytes` from a regular file.

    Raises:
        OSError: The file is unreadable, or another user could have written it and
            `allow_other_owner` is false.
    """
    with open(path, "rb", opener=system.open_nonblocking) as file:
        file_stat = os.fstat(file.fileno())
        others_can_write = system.shared_permissions(file_stat.st_mode) & 0o022
        is_trusted = file_stat.st_uid in current_user_ids() and not others_can_write
        if not stat.S_ISREG(file_stat.st_mode) or not (allow_other_owner or is_trusted):
            raise PermissionError(EPERM, "the file is owned or writable by another user", str(path))
        return file.read(max_bytes)


def token_option(args: argparse.Namespace) -> str | None:
    """Return the name of the option that supplied a token, or None."""
    if args.token is not None:
        return "--token"
    return None if args.token_file is None else "--token-file"


def explicit_token(args: argparse.Namespace) -> str | None:
    """Return the token from the command line or the environment, or None.

    Raises:
        CommandError: The token is malformed, or its file cannot be read.
    """
    if args.token is not None:
        return validate_token("--token", str(args.token))
    path = args.token_file
    if path is None:
        if token := os.environ.get(TOKEN_VARIABLE):
            return validate_token(f"${TOKEN_VARIABLE}", token)
        path = os.environ.get(TOKEN_FILE_VARIABLE)
    return read_token_file(Path(path)) if path else None


def read_token_file(path: Path) -> str:
    """Return the token in a file. Raises CommandError."""
    try:
        return validate_token(str(path), read_text(path).strip())
    except OSError as error:
        raise CommandError(f"{path}: cannot read the token: {error.strerror}") from None


def validate_token(source: str, token: str) -> str:
    """Validate the token's format and return it. Errors never include the token."""
    if len(token) > MAX_TOKEN_LENGTH or not _TOKEN.fullmatch(token):
        raise CommandError(
            f"{source}: does not contain a valid token; create one with `smartgw tokens create`"
        )
    return token


def would_expose_token(host: str, addresses: ConnectionAddresses) -> bool:
    """Return whether a token sent over plain HTTP would cross the public internet.

    Only hostnames that resolve to a public address count. A literal IP address is treated as a
    deliberate choice.
    """
    try:
        ip_address(host)
    except ValueError:
        return ip_address(addresses.host).is_global
    return False


def _parse_challenge(challenge: str) -> re.Match[str] | None:
    # Only Linux has local gateways. Windows would log in to any file server that the path names.
    return _CHALLENGE.search(challenge) if system.IS_LINUX else None


def names_readable_token_file(challenge: str) -> bool:
    """Return whether a WWW-Authenticate header names an operator token that this user can read."""
    match = _parse_challenge(challenge)
    path = Path(unquote(match[1])) if match else Path()
    return path.name == FILE_NAME and os.path.isfile(path) and os.access(path, os.R_OK)


def load_operator_token(challenge: str, nonce: str, addresses: ConnectionAddresses) -> str | None:
    """Return the operator token if the gateway has proved that it knows the token.

    Args:
        challenge: The WWW-Authenticate header of the 401 response, which names the token file.
        nonce: The nonce that was sent with the request.
        addresses: The addresses of the connection.
    """
    match = _parse_challenge(challenge)
    path = Path(unquote(match[1])) if match else Path()
    # Any server can return a 401, so don't let it make us open an arbitrary file.
    if match is None or path.name != FILE_NAME or not addresses.is_local:
        return None
    try:
        opener = partial(system.open_nonblocking, follow_symlinks=False)
        with open(path, encoding="ascii", opener=opener) as file:
            mode = os.fstat(file.fileno()).st_mode
            if not stat.S_ISREG(mode) or mode & 0o077:
                return None
            token = str(json.loads(file.read(MAX_TOKEN_LENGTH))["token"])
    except OSError, ValueError, LookupError, TypeError:
        return None
    expected = proof(token, nonce, addresses.host, addresses.port)
    proven = expected is not None and hmac.compare_digest(expected, match[2])
    return token if proven and _TOKEN.fullmatch(token) else None
