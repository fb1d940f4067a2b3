"""Reads a NATS key-value bucket without the gateway's own client."""

import nats
from nats.js.errors import NotFoundError
from nats.js.kv import KV_OP


async def read_bucket(url: str, bucket: str, keys: str = ">") -> list[tuple[str, bytes | None]]:
    """Return the stored versions of the keys that match a subject pattern, oldest first.

    Each version is a key and its value, or None for a deletion.

    This reads the stream, because nats-py's `keys()` and `history()` sometimes take a bucket for
    empty: the server can report that no message is pending before the first one has arrived.
    """
    prefix = f"$KV.{bucket}."
    versions: list[tuple[str, bytes | None]] = []
    sequence = 0
    async with await nats.connect(url) as client:
        while True:
            try:
                message = await client.jetstream().get_msg(
                    f"KV_{bucket}", sequence + 1, prefix + keys, direct=True, next=True
                )
            except NotFoundError:
                return versions
            assert message.subject is not None
            assert message.seq is not None
            is_deleted = KV_OP in (message.headers or ())
            value = None if is_deleted else message.data or b""
            versions.append((message.subject.removeprefix(prefix), value))
            sequence = message.seq
