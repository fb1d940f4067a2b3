"""Adds a restore to the history of changes. No gateway handles a restore, or could report it."""

import secrets
import time
from collections.abc import Mapping

from smartgw.control.api.models import rfc3339
from smartgw.control.health.changes import PLATFORM_AUTHOR, ReportedChange
from smartgw.features.changes.backup.client import BucketClient
from smartgw.features.changes.backup.plan import Plan
from smartgw.features.changes.stored_history import change_key
from smartgw.settings.gateway import Settings
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind

_BUCKET_NAMES = {
    BucketKind.STATE: "the configuration",
    BucketKind.CERTS: "the certificates",
    BucketKind.USAGE: "the usage",
}


async def record_restore(
    client: BucketClient,
    settings: Settings,
    written: Mapping[BucketKind, Plan],
    *,
    created: float | None,
    from_gateway: bool,
) -> None:
    """Store the history entry of a restore. `created` is its backup's time. Raises BackupError."""
    restored = " and ".join(name for kind, name in _BUCKET_NAMES.items() if kind in written)
    if created is not None:
        subject = f"{restored} from the backup of {rfc3339(created)[:19]}Z"
    elif from_gateway:
        subject = f"{restored} from a gateway's copy"
    else:
        subject = f"{restored} without any records"
    counts = None
    if (state := written.get(BucketKind.STATE)) and state.counts:
        counts = dict(zip(("added", "overwritten", "deleted"), state.counts, strict=True))
    change = ReportedChange(
        gateway=settings.gateway,
        cluster=settings.cluster,
        time=time.time(),
        request_id=f"restore-{secrets.token_hex(8)}",
        author=PLATFORM_AUTHOR,
        action="backup.restore",
        subject=subject,
        summary=f"Restored {subject}",
        after=counts,
        restores=created if state else None,
        apps=state.apps if state else (),
    )
    if await client.info(BucketKind.USAGE) is None:
        bucket = await client.info(BucketKind.STATE)
        replicas = max(settings.state.replicas, bucket.replicas if bucket else 1)
        await client.create(BucketKind.USAGE, replicas, after_revision=0)
    await client.put(BucketKind.USAGE, change_key(change), change.encode(), jetstream.put_headers())
