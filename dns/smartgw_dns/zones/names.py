"""Domain names in wire format.

`wire` is the uncompressed name as written (RFC 1035 3.1). `key` is the same in lower case, for
comparison (RFC 4343). Lower case does not change the length bytes, which are at most 63 and thus
below "A".
"""

import dns.name

ROOT = b"\0"
ASTERISK = b"\x01*"
LONGEST = 255  # octets of a name, RFC 1035 2.3.4


def wire_of(name: dns.name.Name) -> bytes:
    """Return the wire format of an absolute name with its case.

    Raises ValueError for a relative one.
    """
    if not name.is_absolute():
        raise ValueError(f"the name {name} is not absolute")
    return b"".join(bytes((len(label),)) + label for label in name.labels)


def name_of(wire: bytes) -> dns.name.Name:
    """Return the dnspython name of a wire format or key."""
    return dns.name.from_wire(wire, 0)[0]


def text_of(wire: bytes) -> str:
    """Return the absolute name in presentation format, escaped as in RFC 1035 5.1."""
    return name_of(wire).to_text()


def parent(wire: bytes) -> bytes:
    """Return the name without its first label. The root has no parent."""
    return wire[wire[0] + 1 :]


def starts(wire: bytes) -> list[int]:
    """Return the offset of each label, without the root."""
    found, at = [], 0
    while length := wire[at]:
        found.append(at)
        at += length + 1
    return found


def within(key: bytes, top: bytes) -> bool:
    """Return whether a name is `top` or below it."""
    at = len(key) - len(top)
    return at >= 0 and key.endswith(top) and (at == 0 or at in starts(key) or top == ROOT)


def order(key: bytes) -> tuple[bytes, ...]:
    """Return the sort key for the canonical order (RFC 4034 6.1)."""
    return tuple(key[at + 1 : at + 1 + key[at]] for at in reversed(starts(key)))


def rank(key: bytes) -> bytes:
    """Return bytes that sort as `order` does, in a third of the memory.

    The rank of a name begins with that of its parent.
    """
    ranked, at = b"", 0
    while length := key[at]:
        ranked = label_rank(key[at + 1 : at + 1 + length]) + ranked
        at += length + 1
    return b"\0" + ranked


def label_rank(label: bytes) -> bytes:
    """Return the part of a rank for one label. Octet 0 ends it, so octets 0 and 1 are escaped."""
    return label.replace(b"\1", b"\1\3").replace(b"\0", b"\1\2") + b"\0"


def key_of_rank(ranked: bytes) -> bytes:
    """Return the name that has this rank."""
    key = b""
    for part in ranked[:-1].split(b"\0"):
        label = part.replace(b"\1\2", b"\0").replace(b"\1\3", b"\1")
        key = len(label).to_bytes() + label + key
    return key
