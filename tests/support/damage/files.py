"""The kinds of files in a machine's directory, and the ways to damage them."""

import random
import re
import struct
from collections import defaultdict
from fnmatch import fnmatch
from pathlib import Path

from smartgw.features.gateways.local.directory import MachineDirectory

DAMAGES = ("cut", "emptied", "bit")
KINDS = {
    "raft_log": ("data/nats/*/_js_/*/msgs/*", "data/nats/*/_js_/*/snapshots/*"),
    "raft_state": ("data/nats/*/_js_/*.idx", "data/nats/*/_js_/*/meta.*"),
    "state_blocks": ("data/nats/*/KV_smartgw/msgs/*.blk",),
    "certificate_blocks": ("data/nats/*/KV_smartgw-certs/msgs/*.blk",),
    "usage_blocks": ("data/nats/*/KV_smartgw-usage/msgs/*.blk",),
    "bucket_indexes": ("data/nats/*/KV_*/msgs/*.db",),
    "bucket_metadata": ("data/nats/*/KV_*/meta.*",),
    "nats_journal": ("data/nats/journal.json",),
    "counters": ("data/valkey/dump.rdb",),
    "gateway_copies": (
        "data/gateway/desired*",
        "data/gateway/certificates.db*",
        "data/gateway/snapshot",
        "data/gateway/generation",
        "data/gateway/certificates.plan",
        "data/gateway/clusters.last",
        "data/gateway/usage/*",
    ),
    "gateway_notes": (
        "data/gateway/audit/*",
        "data/gateway/changes.*",
        "data/gateway/*.hints",
        "data/gateway/*.json",
        "data/gateway/outages.db*",
        "data/gateway/traffic.history",
        "data/gateway/format-*",
        "data/gateway/lock",
        "data/gateway/running",
    ),
    "generated": (
        "keys/gateway.creds",
        "keys/machine.key",
        "managed/*.pem",
        "managed/clusters.json",
        "managed/nats.conf",
    ),
    # NATS may stop during a purge, and leave the folder `__msgs__` or `__new_msgs__` behind.
    "runtime": ("logs/*", "run/*", "data/nats/*/__*msgs__/*"),
    "applied_options": (
        "managed/configured-addresses.json",
        "managed/initial-settings.json",
        "managed/set-options.json",
    ),
    "milestones": ("managed/milestones.json",),
    "host_notes": ("keys/host-*.seed.*",),
    "host_keys": ("keys/host-*.seed", "keys/host-*.token"),
    "hosts": ("managed/app-*.json",),
    "membership": ("managed/membership.json",),
    "settings": ("smartgw.toml",),
    "keys": ("keys/*.seed",),
}
"""The patterns of each kind. The first match counts, and `*` also matches slashes."""
_HEADER = struct.Struct("<IQQH")
"""A stored NATS message's length, sequence number, time and subject length."""
_LENGTH_MASK = 0x7FFFFFFF
_CHECKSUM_BYTES = 8


def files_by_kind(root: Path) -> dict[str, list[Path]]:
    """Sort the files of a machine's directory into kinds. Fails if a file has no known kind."""
    found = defaultdict(list)
    for file in sorted(filter(Path.is_file, root.rglob("*"))):
        found[_kind_of(str(file.relative_to(root)))].append(file)
    return found


def _kind_of(name: str) -> str:
    for kind, patterns in KINDS.items():
        if any(fnmatch(name, pattern) for pattern in patterns):
            return kind
    raise AssertionError(f"{name} is of no known kind; add it to KINDS in {__file__}")


def damage(file: Path, how: str, target: bytes | None, rng: random.Random) -> None:
    """Damage a file where it last contains `target`, or else at a random place."""
    data = bytearray(file.read_bytes())
    if not data:
        return
    position = data.rindex(target) if target and target in data else rng.randrange(len(data))
    if how == "bit":
        data[position] ^= 1 << rng.randrange(8)
    else:
        del data[position if how == "cut" else 0 :]
    file.write_bytes(data)


def remove_message(block: Path, subject: bytes) -> None:
    """Leave a gap in a replica, as the loss of an earlier block does in a larger bucket."""
    data = block.read_bytes()
    start = data.rindex(subject) - _HEADER.size
    length = _HEADER.unpack_from(data, start)[0] & _LENGTH_MASK
    block.write_bytes(data[:start] + data[start + length :])


def missing_records(damaged: MachineDirectory, intact: MachineDirectory) -> list[bytes]:
    """Return the subjects of the apps, keys and certificates that only the intact replica has."""
    latest = {}
    blocks = _current_blocks(intact)
    for match in re.finditer(rb"\$KV\.smartgw(-certs\.certificates|\.apps|\.\w*keys)\.", blocks):
        # A message has a header, a subject, a body, and a checksum that differs between replicas.
        start = match.start() - _HEADER.size
        length, _, _, subject_length = _HEADER.unpack_from(blocks, start)
        end = start + (length & _LENGTH_MASK) - _CHECKSUM_BYTES
        latest[blocks[match.start() :][:subject_length]] = blocks[match.start() : end]
    assert latest, "the format of the blocks has changed"
    stored = _current_blocks(damaged)
    return [subject for subject, message in latest.items() if message not in stored]


def _current_blocks(directory: MachineDirectory) -> bytes:
    store = max(directory.nats_stores.glob("store-*"))
    blocks = sorted(store.glob("*/*/streams/*/msgs/*.blk"), key=lambda path: int(path.stem))
    return b"".join(block.read_bytes() for block in blocks)
