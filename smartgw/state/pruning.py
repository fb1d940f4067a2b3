"""Discards the versions of records that were deleted long ago, such as those of old previews.

A deletion that can be rolled back leaves the record's versions and a marker that never expires.
Pruning writes the deletion again, in the form that purges those versions and then expires itself.
The write is conditional on the old marker, so it cannot hit a record that was created again.
"""

import asyncio
import math
import time
from typing import Final

from smartgw.state import jetstream
from smartgw.state.kinds import kind_at
from smartgw.state.watcher import BucketFollower
from smartgw.state.writer import BucketWriter

KEPT_DELETIONS: Final = 1_000
"""The number of the latest deletions that stay, however old they are."""
_PAUSE_SECONDS: Final = 0.1
"""Each write makes a concurrent change start again if that needs an unchanged bucket."""


async def prune_deletions(follower: BucketFollower, writer: BucketWriter) -> None:
    """Prune what is due. Any gateway may do so. Raises NatsUnavailable or JetStreamError."""
    keys = [key for key in follower.lasting_markers() if kind_at(key).prunes_deletions]
    for key in keys[:-KEPT_DELETIONS]:
        await writer.wait_for_pause()
        bucket = follower.bucket
        if bucket is None or follower.fault or follower.has_damaged_replica:
            return  # a restore may need the history
        marker, expiry = await follower.kv.last_write(key)
        if marker is None or marker.value is not None or expiry != math.inf:
            continue
        is_recent = marker.time > time.time() - jetstream.DELETED_HISTORY_SECONDS
        if is_recent or not bucket.expires_deletions:
            return
        replaces = jetstream.history_headers(marker.revision, None)
        await follower.kv.put(
            key,
            b"",
            jetstream.delete_headers(bucket, replaces, key_revision=marker.revision),
            prefix=bucket.write_prefix,
            tolerate=jetstream.WRONG_SEQUENCE,
        )
        await asyncio.sleep(_PAUSE_SECONDS)
