"""The operator's token: a file on this machine that only the gateway's user can read.

So `smartgw status` and `smartgw drain` work without an issuer, though others can reach the internal
listener (contract 10.1). The token is valid at that listener only. The listener first proves that
it knows the token, then the command sends it.
"""

import contextlib
import hmac
import json
import logging
import secrets
from collections.abc import Sequence
from pathlib import Path

from smartgw.base.os.scratch import write_private
from smartgw.cli.operator_proof import FILE_NAME, proof
from smartgw.proxy.auth.jwt import Caller, Role

_log = logging.getLogger(__name__)


class Operator:
    """The operator's token. `path` is its file, or None. `caller` identifies the operator."""

    caller = Caller(Role.SERVICE, "operator", "operator", "operator")

    def __init__(self) -> None:
        self.path: Path | None = None
        self._token = f"smartgw-operator-{secrets.token_urlsafe(32)}"

    def write(self, folders: Sequence[Path], endpoint: str) -> None:
        """Write the file into the first writable folder. Failures are ignored.

        `endpoint` is the address of the internal listener, which the file names.
        """
        text = json.dumps({"endpoint": endpoint, "token": self._token}) + "\n"
        for folder in folders:
            try:
                folder.mkdir(mode=0o700, exist_ok=True)
                write_private(folder / FILE_NAME, text)
                self.path = folder / FILE_NAME
                return
            except OSError as error:
                _log.warning(
                    "%s: the operator's token cannot be written (%s)", folder, error.strerror
                )

    def remove(self) -> None:
        """Remove the file, unless a new generation has replaced it."""
        path, self.path = self.path, None
        if path is not None:
            with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
                if json.loads(path.read_text())["token"] == self._token:
                    path.unlink()

    def holds(self, fields: Sequence[str]) -> bool:
        """Return whether the Authorization fields of a request have the operator's token."""
        wanted = f"Bearer {self._token}".encode()
        given = fields[0] if len(fields) == 1 else ""
        return hmac.compare_digest(given.encode("utf-8", "surrogateescape"), wanted)

    def proof(self, nonce: str, host: str, port: int) -> str | None:
        """Return the proof that this listener knows the token."""
        return proof(self._token, nonce, host, port)
