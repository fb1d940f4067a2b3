"""Creates the key and the ID of a joining host, and finds them again after a restart."""

import hashlib
import json
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

from smartgw_hosts import keyfile
from smartgw_hosts.files import open_atomic, write_atomic
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.ids import to_label
from smartgw_hosts.system import state_directory

_MAX_ID_LENGTH: Final = 64


def ensure_identity(
    token: JoinToken, app_address: str, key_file: Path | None, host_id: str | None = None
) -> tuple[Path, str]:
    """Create the host's key unless it exists. Return the key file and the host ID.

    Args:
        app_address: Tells several hosts on one machine apart, unless they have a `host_id`.
        key_file: The default is a file in the user's state directory.
        host_id: The default consists of the token's prefix, the machine's name and the start of
            the key ID, as in `laptop-7b384c6d`.

    Raises:
        OSError: A file cannot be read or written.
        keyfile.KeyFileError: The key file cannot be used.
    """
    if key_file is not None:
        default_id = _ensure_key(token, key_file)
        return key_file, host_id or default_id
    if host_id and _id_link(token, host_id).exists():
        key_file = _follow(_id_link(token, host_id))
    else:
        key_file = _default_key_file(token, host_id or app_address)
    default_id = _ensure_key(token, key_file)
    host_id = host_id or default_id
    with suppress(OSError):  # the directory is read-only
        _ensure_link(_id_link(token, host_id), key_file.name)
    return key_file, host_id


def adopt_identity(token: JoinToken, directory: Path) -> None:
    """Copy the identity that has used a single-use token from another user's state directory.

    Does nothing if there is no such identity, or if this user has already tried the token.
    """
    link = _token_link(token)
    if link.exists():
        return
    with suppress(OSError, ValueError, keyfile.KeyFileError):
        source = _follow(directory / link.name)
        copy = link.with_name(f"host-{short_digest(token.token_id)}.seed")
        keyfile.load(source)
        keyfile.make_folder(copy)
        # The gateways and their keys may have changed since the token was created.
        for suffix in ("name", "pins", "gateways", "boot"):
            if beside(source, suffix).exists():
                write_atomic(beside(copy, suffix), beside(source, suffix).read_text("utf-8"))
        write_atomic(copy, source.read_text("utf-8"))
        _ensure_link(link, copy.name)


def _token_link(token: JoinToken) -> Path:
    return state_directory() / f"token-{token.token_id}"


def _ensure_link(link: Path, name: str) -> None:
    """Store the name of a key file, unless `link` exists. Symlinks need privileges on Windows."""
    if link.exists():
        return
    with suppress(FileExistsError), open_atomic(link, random_name=True, overwrite=False) as file:
        file.write(name.encode())


def _follow(link: Path) -> Path:
    return link.parent / link.read_text(encoding="utf-8")


def _id_link(token: JoinToken, host_id: str) -> Path:
    """Return the link through which an ID finds its key, whichever other options change."""
    return state_directory() / f"id-{short_digest(token.cluster, host_id)}"


def short_digest(*values: object) -> str:
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:16]


def _ensure_key(token: JoinToken, key_file: Path) -> str:
    """Create a key unless it exists, and return its default host ID."""
    name_file = beside(key_file, "name")
    if not key_file.exists():
        keyfile.make_folder(key_file)
        # Stored, because the enrolled ID must survive a change of the machine's name.
        write_atomic(name_file, f"{to_label(socket.gethostname().partition('.')[0])}\n")
        keyfile.generate(key_file)
    key_id = keyfile.load(key_file).public_key.key_id
    suffix = key_id[:8]
    # A key that was created elsewhere may be mounted into containers with random names.
    name = name_file.read_text() if name_file.exists() else "-".join(token.apps[:1])
    room = max(0, _MAX_ID_LENGTH - len(token.prefix) - len(suffix) - 1)
    name = (to_label(name) or "host")[:room]
    host_id = f"{token.prefix}{name}-{suffix}" if name else f"{token.prefix}{suffix}"
    return host_id[:_MAX_ID_LENGTH]


def beside(key_file: Path, suffix: str) -> Path:
    """Return the path of one of the state files that a host keeps next to its key."""
    return key_file.with_name(f"{key_file.name}.{suffix}")


def pin_file_for(key_file: Path) -> Path | None:
    """Return the file for learned cluster keys, or None if the key's directory is read-only."""
    sibling = beside(key_file, "pins")
    return sibling if sibling.exists() or os.access(key_file.parent, os.W_OK) else None


def _default_key_file(token: JoinToken, id_or_address: str) -> Path:
    """Return the default key file.

    The file is named after the cluster, the apps and `id_or_address`, so that a new token reuses
    the same identity. For a single host per token, a link named after the token still finds the
    file when the app moves to another port.
    """
    link = _token_link(token)
    fingerprint = short_digest(token.cluster, sorted(token.apps), token.prefix, id_or_address)
    name = f"host-{fingerprint}.seed"
    keyfile.make_folder(link)
    if not token.single_use:
        return link.with_name(name)
    _ensure_link(link, name)
    return _follow(link)
