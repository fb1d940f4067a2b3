"""Tracks the cluster keys that a tunnel host accepts across key rotations.

After authenticating with a pinned key, a gateway sends the cluster's current keys. The host stores
them and prefers them to its configured pins, which may since have been retired. A host that was
offline catches up with the key chain instead.
"""

import json
import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from smartgw_hosts.files import make_directory, open_atomic
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.tunnel.handshake import MAX_PINS, parse_keys
from smartgw_hosts.tunnel.key_chain import KeyLink, leads_to

_MAX_RETIRED: Final = 64

_log = logging.getLogger(__name__)


class KeyNotPinned(OSError):
    """A server responded without a pinned key. The message names the likely cause and the fix."""


class PinnedKeys:
    """The set of keys that a gateway may authenticate with.

    Args:
        configured: The pins from the command line or the join token. A pin that is not recorded
            in the file counts as a new key from the operator, and replaces the stored keys.
        path: The file for learned keys. It is written only when the keys change.

    Attributes:
        keys: The keys that are currently accepted.
        stored: The keys that will be accepted after a restart.

    Raises:
        ValueError: There are too many pins, or the file is unreadable. Ignoring the file would
            make the host accept retired keys again.
    """

    def __init__(self, configured: Iterable[PublicKey], path: Path) -> None:
        self._configured = tuple(dict.fromkeys(configured))
        if len(self._configured) > MAX_PINS:
            raise ValueError(f"a host can pin at most {MAX_PINS} cluster keys")
        self._path = path
        learned, self._retired = self._load() if self._configured else ((), ())
        if {*learned, *self._retired}.issuperset(self._configured):
            self.keys = frozenset(learned)
        else:
            self.keys = frozenset(self._configured).difference(self._retired)
            self._retired += tuple(key for key in learned if key not in self.keys)
        self.stored = self.keys

    def _load(self) -> tuple[tuple[PublicKey, ...], tuple[PublicKey, ...]]:
        """Return the current and the retired keys in the file."""
        try:
            fields = parse_object(self._path.read_bytes())
            keys = parse_keys(fields.get("keys"))
            if not keys:
                raise ValueError("it lists no key")
            return keys, parse_keys(fields.get("retired"), _MAX_RETIRED + MAX_PINS)
        except FileNotFoundError, NotADirectoryError:
            return (), ()
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise ValueError(
                f"cannot read the stored cluster keys in {self._path} ({reason}); fix the file, or "
                "delete it and start the host with the cluster's current key or a new join token"
            ) from None

    def replace(self, keys: frozenset[PublicKey]) -> bool:
        """Accept exactly these keys from now on. Return whether `stored` has changed."""
        if not keys or len(keys) > MAX_PINS:
            return False
        if keys != self.keys:
            _log.info("the cluster's keys are now %s", _format_keys(keys))
            retired = (key for key in (*self._retired, *self.keys) if key not in keys)
            self._retired = tuple(retired)[-_MAX_RETIRED:]
            self.keys = keys
        if keys == self.stored:
            return False
        try:
            self._save()
        except OSError as error:
            _log.error(
                "cannot store the cluster's keys in %s (%s), so this host will trust the previous "
                "keys again if it restarts; make the directory writable and restart the host",
                self._path,
                error.strerror,
            )
            return False
        self.stored = keys
        return True

    def is_unknown(self, key: PublicKey) -> bool:
        """Return whether a key is neither accepted nor retired, so that it may be a newer one."""
        return key not in self.keys and key not in self._retired

    def follow(self, chain: Iterable[KeyLink], key: PublicKey) -> None:
        """Accept only `key` from now on, if the chain proves that it succeeds an accepted key."""
        if self.is_unknown(key) and leads_to(chain, self.keys, key):
            self.replace(frozenset((key,)))

    def _save(self) -> None:
        # Always record the configured pins, or the next start would mistake them for new pins.
        retired = dict.fromkeys((*self._retired, *self._configured))
        fields = {
            "keys": sorted(key.text for key in self.keys),
            "retired": [key.text for key in retired if key not in self.keys],
        }
        make_directory(self._path.parent)
        # The old and new processes overlap during a restart.
        with open_atomic(self._path, random_name=True) as file:
            file.write(json.dumps(fields).encode() + b"\n")

    def verify(self, key: PublicKey | None) -> None:
        """Check the key that a server has proven.

        Raises:
            KeyNotPinned: The key is not pinned. The message names the likely cause and the fix.
        """
        if key in self.keys:
            return
        if key is None:
            cause = "it has no cluster key, so it is another server or a proxy that terminates TLS"
        elif key in self._retired:
            cause = (
                f"its key {key.text} was retired by a key rotation. If the cluster really uses "
                f"that key again, delete {self._path} and restart this host with that key as --pin"
            )
        else:
            cause = (
                f"its key is {key.text}. Either it is another server, or the cluster has a new key "
                "that the pinned key did not sign, as after a rebuild or a manual rotation. If "
                "`smartgw gateways cluster-keys` on a gateway shows that key, restart this host "
                "with a new join token from `smartgw invite host`, or, if it is already enrolled, "
                "with that key as --pin"
            )
        raise KeyNotPinned(
            f"the server did not present the pinned key {_format_keys(self.keys)}: {cause}"
        )


def _format_keys(keys: Iterable[PublicKey]) -> str:
    return ", ".join(sorted(key.text for key in keys))
