"""Records which shards hold the usage of an app or a hostname, so that its report reads little.

The configuration cannot tell, because a name may have been deleted or have had another tenant. An
index lists entries of the form `DIGEST:SHARD `. Two names with one digest only cost an extra read.
"""

import re
import zlib
from collections.abc import Iterable
from typing import Final

INDEXED_COLUMNS: Final = ("hostname", "app_id")
SECTIONS: Final = 16
"""Names are spread over this many series of indexes. Stored keys depend on this number."""


def section_of(name: str) -> int:
    """Return the section of the index that lists a name."""
    return _checksum(name) % SECTIONS


def index_entry(name: str, shard: int) -> bytes:
    """Return the entry which says that a shard has rows with a name."""
    return b"%b:%d " % (_digest(name), shard)


def encode_index(entries: bytes) -> bytes:
    """Return the stored form of concatenated entries."""
    return zlib.compress(entries)


def shards_with(name: str, indexes: Iterable[bytes]) -> set[int]:
    """Return the shards that stored indexes list for a name. Raises ValueError."""
    try:
        entries = b"".join(map(zlib.decompress, indexes))
    except zlib.error as error:
        raise ValueError(f"invalid usage index: {error}") from None
    return set(map(int, re.findall(_digest(name) + rb":(\d+) ", entries)))


def _digest(name: str) -> bytes:
    return b"%06x" % (_checksum(name) >> 8)


def _checksum(name: str) -> int:
    return zlib.crc32(name.encode(errors="replace"))
