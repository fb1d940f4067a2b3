"""Reads the files and the standard input that people supply.

A file that cannot be used raises an OSError, whose `strerror` says what is wrong without quoting
the content.
"""

import errno
import io
import ssl
from pathlib import Path
from typing import BinaryIO, Final

from smartgw_hosts.verified_tls import verified_tls

MAX_BYTES: Final = 1 << 20
NOT_UTF8: Final = "not UTF-8 text; save it as UTF-8"


def read_text(
    source: Path | BinaryIO, max_bytes: int = MAX_BYTES, *, one_line: bool = False
) -> str:
    """Return the text of a file or stream, with `\\n` as its line ending.

    Args:
        one_line: Stop after the next line, without waiting for the end of a pipe.
    """
    if isinstance(source, Path):
        with source.open("rb") as file:
            return read_text(file, max_bytes, one_line=one_line)
    name = getattr(source, "name", None)
    data = (source.readline if one_line else source.read)(max_bytes + 1)
    if len(data) > max_bytes:
        limit = f"{max_bytes:,} bytes" if max_bytes % (1 << 20) else f"{max_bytes >> 20} MiB"
        raise OSError(errno.EFBIG, f"larger than {limit}", name)
    try:
        # No text has a NUL, but UTF-16 without a byte order mark does, and would decode.
        if b"\0" not in data:
            return io.TextIOWrapper(io.BytesIO(data), "utf-8-sig").read()
    except UnicodeDecodeError:
        pass  # Raise outside the handler, because this error holds the content.
    raise OSError(errno.EILSEQ, NOT_UTF8, name)


def trusting(ca_file: Path | str | None) -> ssl.SSLContext:
    """Return a client context that trusts the certificates in a file, or else the system's."""
    try:
        return verified_tls(cafile=ca_file)
    except ssl.SSLError:
        read_text(Path(ca_file or ""))  # OpenSSL does not say when the encoding is the cause.
        raise OSError(errno.EINVAL, "contains no PEM certificates", str(ca_file)) from None
