"""Calls the JetStream API from tests that have no event loop.

Backup and restore work like `nats stream backup` and `nats stream restore`.
"""

import asyncio
import contextlib
import json
from collections.abc import Iterator
from typing import Any

import nats
from nats.aio.client import Client

from smartgw.state import jetstream
from smartgw.state.buckets import RESTORE_KEY
from tests.support.processes.servers import WAIT_TIMEOUT, Nats
from tests.support.state.state_stores import BUCKET

Backup = tuple[Any, list[bytes]]


def jetstream_request(server: Nats, subject: str, payload: bytes = b"") -> Any:
    """Send an API request on a new connection."""

    async def send_request() -> Any:
        client = await nats.connect(server.url, allow_reconnect=False)
        try:
            return json.loads((await client.request(subject, payload, timeout=WAIT_TIMEOUT)).data)
        finally:
            await client.close()

    return asyncio.run(send_request())


def count_messages(server: Nats) -> int:
    """Count the bucket's messages, including deleted keys and earlier revisions."""
    return int(
        jetstream_request(server, jetstream.bucket_info_subject(BUCKET))["state"]["messages"]
    )


async def back_up(client: Client, bucket: str) -> Backup:
    """Take a backup of a bucket."""
    inbox = client.new_inbox()
    chunks = await client.subscribe(inbox)
    payload = json.dumps({"deliver_subject": inbox}).encode()
    subject = f"$JS.API.STREAM.SNAPSHOT.{jetstream.stream(bucket)}"
    snapshot_info = json.loads((await client.request(subject, payload, timeout=WAIT_TIMEOUT)).data)
    data_chunks: list[bytes] = []
    while True:
        message = await chunks.next_msg(10)
        if not message.data:
            return {"config": snapshot_info["config"], "state": snapshot_info["state"]}, data_chunks
        data_chunks.append(message.data)
        if message.reply:
            await client.publish(message.reply, b"")


async def restore_bucket(client: Client, bucket: str, backup: Backup) -> None:
    """Delete the bucket, and restore it from a backup."""
    stream = jetstream.stream(bucket)
    await client.request(f"$JS.API.STREAM.DELETE.{stream}", b"", timeout=WAIT_TIMEOUT)
    payload = json.dumps(backup[0]).encode()
    response = await client.request(
        f"$JS.API.STREAM.RESTORE.{stream}", payload, timeout=WAIT_TIMEOUT
    )
    snapshot_info = json.loads(response.data)
    for chunk in (*backup[1], b""):
        response = await client.request(
            snapshot_info["deliver_subject"], chunk, timeout=WAIT_TIMEOUT
        )
    assert "error" not in json.loads(response.data or b"{}")


async def mark_as_restored(client: Client, bucket: str) -> None:
    """Write the marker that ends `smartgw backup restore`, so that gateways accept the bucket."""
    subject = jetstream.subject(bucket, RESTORE_KEY)
    await client.request(subject, b"", timeout=WAIT_TIMEOUT, headers=dict(jetstream.DELETION))


@contextlib.contextmanager
def restored_from_backup(server: Nats, bucket: str) -> Iterator[None]:
    """Take a backup on entry and restore it on exit."""

    async def take_backup() -> Backup:
        client = await nats.connect(server.url, allow_reconnect=False)
        try:
            return await back_up(client, bucket)
        finally:
            await client.close()

    async def restore_backup(backup: Backup) -> None:
        client = await nats.connect(server.url, allow_reconnect=False)
        try:
            await restore_bucket(client, bucket, backup)
            await mark_as_restored(client, bucket)
        finally:
            await client.close()

    backup = asyncio.run(take_backup())
    yield
    asyncio.run(restore_backup(backup))
