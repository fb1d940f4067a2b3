"""Adds a restore to the history of changes. No gateway handles a restore, or could report it."""

import secrets
import time
from contextlib import suppress

from smartgw.control.api.responses import rfc3339
from smartgw.control.health.changes import MAX_OWNERS, PLATFORM_AUTHOR, ReportedChange
from smartgw.features.apps.queries import apps_of_keys
from smartgw.features.changes.backup.client import BucketClient
from smartgw.features.changes.backup.plan import Plan, Sources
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
    client: BucketClient, settings: Settings, sources: Sources, plan: Plan
) -> None:
    """Store the history entry of a finished restore. Raises BackupError."""
    restored = " and ".join(name for kind, name in _BUCKET_NAMES.items() if kind in plan.writes)
    if sources.backup is not None:
        subject = f"{restored} from the backup of {rfc3339(sources.backup.created)[:19]}Z"
    elif sources.from_gateway:
        subject = f"{restored} from a gateway's copy"
    else:
        subject = f"{restored} without any records"
    apps: set[str] = set()
    counts = None
    if (state := plan.writes.get(BucketKind.STATE)) is not None:
        records = state.changes
        counts = {
            "added": len(records.add),
            "overwritten": len(records.overwrite),
            "deleted": len(records.delete),
        }
        with suppress(ValueError):  # a damaged bucket can have any key
            entries = (*records.overwrite, *records.delete, *records.add)
            apps = apps_of_keys(entry.key for entry in entries)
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
        restores=sources.backup.created if sources.backup and state else None,
        apps=tuple(sorted(apps)[:MAX_OWNERS]),
    )
    if await client.info(BucketKind.USAGE) is None:
        bucket = await client.info(BucketKind.STATE)
        replicas = max(settings.state.replicas, bucket.replicas if bucket else 1)
        await client.create(BucketKind.USAGE, replicas, after_revision=0)
    await client.put(BucketKind.USAGE, change_key(change), change.encode(), jetstream.put_headers())
