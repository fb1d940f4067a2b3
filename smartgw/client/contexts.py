"""The endpoints and tokens that `smartgw login` saves."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from smartgw.client.credentials import read_trusted_file
from smartgw.client.errors import DISK_FULL, CommandError, explain_file_error
from smartgw.client.suggest import did_you_mean
from smartgw_hosts import system
from smartgw_hosts.files import make_directory, write_atomic

CONTEXT_VARIABLE: Final = "SMARTGW_CONTEXT"
LOCAL: Final = "local"
"""The name of the built-in context, which selects the gateway on this machine."""
_MAX_FILE_BYTES: Final = 16 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedContext:
    """An installation's API endpoint, and the token that is sent to this endpoint only.

    Attributes:
        ca: The PEM certificates that replace the system's trusted CAs, if any.
        subject, expires: What the gateway reported about the token at login.
    """

    endpoint: str
    token: str = field(repr=False)
    ca: str | None
    subject: str
    expires: str | None


@dataclass(slots=True)
class Contexts:
    """The content of the contexts file."""

    current: str = LOCAL
    saved: dict[str, SavedContext] = field(default_factory=dict)

    def find(self, name: str) -> SavedContext | None:
        """Return a context, or None for `LOCAL`. Raises CommandError if it does not exist."""
        if name != LOCAL and name not in self.saved:
            hint = did_you_mean(name, [LOCAL, *self.saved]) or "; see smartgw login list"
            raise CommandError(f"context {name} not found{hint}")
        return self.saved.get(name)


def contexts_file() -> Path:
    return system.config_directory() / "contexts.json"


def load_contexts() -> Contexts:
    """Read the contexts file, which may be missing. Raises CommandError if it is unusable."""
    path = contexts_file()
    # A service account may have no accessible home directory, which also means no contexts.
    if not path.is_absolute() or not os.path.exists(path):
        return Contexts()
    try:
        document = json.loads(read_trusted_file(path, _MAX_FILE_BYTES))
        saved = {name: SavedContext(**entry) for name, entry in document["saved"].items()}
        return Contexts(str(document["current"]), saved)
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        # Falling back to the local gateway could change the wrong installation.
        reason = error.strerror if isinstance(error, OSError) else "invalid content"
        raise CommandError(
            f"{path}: cannot read the saved contexts ({reason}); delete the file and log in again"
        ) from None


@contextmanager
def editing_contexts() -> Iterator[Contexts]:
    """Yield the contexts under a lock, and then save them. Raises CommandError."""
    path = contexts_file()
    try:
        make_directory(path.parent)
        with system.file_lock(path.with_suffix(".lock")):
            contexts = load_contexts()
            yield contexts
            write_atomic(path, json.dumps(asdict(contexts), indent=2) + "\n")
    except OSError as error:
        if error.errno in DISK_FULL:
            raise CommandError(explain_file_error(error, path)) from None
        raise CommandError(
            f"{path}: cannot save the contexts ({error.strerror}); set XDG_CONFIG_HOME to a "
            "writable directory"
        ) from None
