"""An app that needs a key of its own, such as a model at a provider's (contract 14.23).

The host puts the key into each request, so that no gateway ever holds it.
"""

import logging
import re
import ssl
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from smartgw_hosts.http.syntax import is_token, name_as_read
from smartgw_hosts.protocol.addresses import Address

FRESH_SECONDS: Final = 1.0
"""Age at which a file is read again."""
_MAX_VALUE: Final = 8_192
_VALUE: Final = re.compile(rb"[ -~]+")
_FRAMING: Final = (b"host", b"content-length", b"transfer-encoding", b"connection", b"upgrade")
_PRIVATE: Final = (b"x-smartgw-", b"x-forwarded-", b"forwarded", b"x-real-ip", b"via", b"cookie")
"""What the names of fields begin with that tell of the platform and its callers."""

_log = logging.getLogger(__name__)


def read_field(text: str) -> tuple[bytes, Path]:
    """Parse `NAME=FILE`. Raises ValueError, without the text: it may be the key itself."""
    named, _, path = text.partition("=")
    name = named.encode(errors="replace")
    if not path or not is_token(name) or name_as_read(name) in _FRAMING:
        raise ValueError("must be a header field and a file, as Authorization=provider.key")
    return name, Path(path)


class FieldFile:
    """A header field whose value is in a file."""

    def __init__(self, name: bytes, path: Path) -> None:
        """Read the file. Raises ValueError, never with the value."""
        self.name, self._path = name, path
        self._line = self._read()
        self._read_at = time.monotonic()
        self._fault = ""

    def line(self, now: float) -> bytes:
        """Return the field line. While the file has no value, the last one counts."""
        if now >= self._read_at + FRESH_SECONDS:
            self._read_at = now
            try:
                self._line, self._fault = self._read(), ""
            except ValueError as error:
                if self._fault != str(error):
                    _log.warning("%s; its last value is sent", error)
                self._fault = str(error)
        return self._line

    def _read(self) -> bytes:
        # Without the path: somebody may have written the key in its place.
        which = f"the file for {self.name.decode()}"
        try:
            with self._path.open("rb") as file:
                content = file.read(_MAX_VALUE + 1)
        except OSError as error:
            raise ValueError(f"{which} cannot be read ({error.strerror})") from None
        value = content.strip()
        if len(content) > _MAX_VALUE or not _VALUE.fullmatch(value):
            raise ValueError(f"{which} must have one line of ASCII, {_MAX_VALUE} bytes at most")
        if self.name.lower() == b"authorization" and b" " not in value:
            value = b"Bearer " + value
        return b"%b: %b" % (self.name, value)


class Provider:
    """How requests are changed for the app at an address.

    An app at an https address is somebody else's. It gets its own name in Host, and learns nothing
    of callers.

    Attributes:
        tls: verifies it by the system's authorities, None for http.
    """

    def __init__(self, address: Address, fields: Iterable[FieldFile]) -> None:
        self._fields = {name_as_read(field.name): field for field in fields}
        self._host = b"Host: " + address.authority.removesuffix(":443").encode()
        self.tls = ssl.create_default_context() if address.scheme == "https" else None

    def changed(self, head: bytes, now: float) -> bytes:
        """Return a request head as the app gets it. Both end with the empty line."""
        first, *lines = head.removesuffix(b"\r\n\r\n").split(b"\r\n")
        kept, foreign = [first], self.tls is not None
        for line in lines:
            name = name_as_read(line.partition(b":")[0])
            if foreign and name == b"host":
                kept.append(self._host)
            elif name not in self._fields and not (foreign and name.startswith(_PRIVATE)):
                kept.append(line)
        kept += [field.line(now) for field in self._fields.values()]
        return b"\r\n".join(kept) + b"\r\n\r\n"
