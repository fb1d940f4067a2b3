"""Signed files, and the reasons for which one is refused (contract 11.2, 16.6)."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from smartgw_hosts.protocol.identity import Identity, PublicKey, decode64, encode64

_MAX_HEAD: Final = 200
COUNTS: Final = range(1 << 53)


class FileFault(StrEnum):
    """Why a file was refused. File names and the status show it."""

    OVERSIZE = "oversize"
    TRUNCATED = "truncated"
    MALFORMED = "malformed"
    NEWER_FORMAT = "newer_format"
    FOREIGN_KEY = "foreign_key"
    BAD_SIGNATURE = "bad_signature"
    FOREIGN_CLUSTER = "foreign_cluster"
    FOREIGN_SCOPE = "foreign_scope"
    BAD_CHECKSUM = "bad_checksum"
    ROLLED_BACK = "rolled_back"
    BAD_RECORD = "bad_record"
    MISSING_PLUGIN = "missing_plugin"
    UNREADABLE = "unreadable"


class SnapshotRefused(ValueError):
    """An invalid file. `fault` is the reason. `detail` says more, on one line."""

    def __init__(self, fault: FileFault, detail: str) -> None:
        super().__init__(f"{fault}: {detail}")
        self.fault = fault
        self.detail = detail


@dataclass(frozen=True, slots=True)
class Form:
    """The format of a file.

    Attributes:
        context: context of its signature.
        version: highest version that this gateway can read.
        most: maximum size in bytes.
    """

    magic: bytes
    context: bytes
    version: int
    most: int
    _head: re.Pattern[bytes] = field(init=False)

    def __post_init__(self) -> None:
        pattern = rb" ([1-9][0-9]{0,5}) ([0-9a-f]{16}) ([1-9][0-9]{0,19}) ([A-Za-z0-9_-]{86})\n"
        object.__setattr__(self, "_head", re.compile(re.escape(self.magic) + pattern))

    def seal(self, body: bytes, identity: Identity) -> bytes:
        """Return the signed file with this body."""
        key_id = identity.public_key.key_id.encode()
        lead = b"%b %d %b %d" % (self.magic, self.version, key_id, len(body))
        signature = encode64(identity.sign(self.context, lead + b"\n" + body)).encode()
        return lead + b" " + signature + b"\n" + body

    def body(self, data: bytes, *keys: PublicKey) -> bytes:
        """Return the body of a file that one of the keys has signed. Raises SnapshotRefused."""
        head, body = self._parts(data)
        key_id = head[2].decode()
        key = next((key for key in keys if key.key_id == key_id), None)
        if key is None:
            ours = " or ".join(key.key_id for key in keys)
            raise SnapshotRefused(
                FileFault.FOREIGN_KEY, f"signed by key {key_id}, this cluster's is {ours}"
            )
        signed = b"\n".join((data[: head.start(4) - 1], body))
        if not key.verify(self.context, signed, decode64(head[4].decode())):
            raise SnapshotRefused(
                FileFault.BAD_SIGNATURE, "altered, or not written by this cluster's key"
            )
        return body

    def unverified(self, data: bytes) -> bytes:
        """Return the body of a complete file, whoever has signed it. Raises SnapshotRefused."""
        return self._parts(data)[1]

    def split(self, data: bytes) -> Iterator[bytes]:
        """Yield the files that were appended to each other, without a last one that a crash cut.

        A power cut may leave zeros in its place. Other damage is for `body` to find.
        """
        data, start = data.rstrip(b"\0"), 0
        while start < len(data):
            head = self._head.match(data, start)
            end = len(data) + 1 if head is None else head.end() + int(head[3])
            if end > len(data) and data.find(b"\n%b " % self.magic, start) < 0:
                return
            yield data[start:end]
            start = end

    def _parts(self, data: bytes) -> tuple[re.Match[bytes], bytes]:
        head = self._head.match(data)
        if len(data) > self.most or (head is not None and int(head[3]) > self.most):
            raise SnapshotRefused(FileFault.OVERSIZE, f"more than {self.most} bytes")
        if head is None:
            begun = (self.magic + b" ").startswith(data[: len(self.magic) + 1])
            if len(data) < _MAX_HEAD and b"\n" not in data and begun:
                raise SnapshotRefused(FileFault.TRUNCATED, f"ends after {len(data)} bytes")
            raise SnapshotRefused(FileFault.MALFORMED, "does not begin as it should")
        form, length, body = int(head[1]), int(head[3]), data[head.end() :]
        if len(body) < length:
            raise SnapshotRefused(FileFault.TRUNCATED, f"{len(body)} bytes of {length}")
        if len(body) > length:
            raise SnapshotRefused(FileFault.MALFORMED, "goes on after its end")
        try:
            decode64(head[4].decode())
        except ValueError as error:
            raise SnapshotRefused(FileFault.MALFORMED, f"signature: {error}") from None
        if form > self.version:
            raise SnapshotRefused(
                FileFault.NEWER_FORMAT, f"format {form}, this version reads up to {self.version}"
            )
        return head, body


def malformed(error: ValueError) -> SnapshotRefused:
    """Return the refusal of an invalid body."""
    return SnapshotRefused(FileFault.MALFORMED, ascii(str(error)[:200])[1:-1])


def signer_of(data: bytes) -> bytes:
    """Return the id of the key that has signed a valid file."""
    return data[:_MAX_HEAD].split()[2]
