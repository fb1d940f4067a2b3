"""Calls the JetStream API from tests that have no event loop.

Backup and restore work like `nats stream backup` and `nats stream restore`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Iterator
from typing import Any

import nats
from nats.aio.client import Client

from smartgw.state import jetstream
from tests.support.servers import PATIENCE, Nats
from tests.support.state_stores import BUCKET

Backup = tuple[Any, list[bytes]]


def ask(server: Nats, subject: str, question: bytes = b"") -> Any:
    """Send an API request on a new connection."""

    async def asked() -> Any:
        client = await nats.connect(server.url, allow_reconnect=False)
        try:
            return json.loads((await client.request(subject, question, timeout=PATIENCE)).data)
        finally:
            await client.close()

    return asyncio.run(asked())


def messages(server: Nats) -> int:
    """Count the bucket's messages, including deleted keys and earlier revisions."""
    return int(ask(server, jetstream.bucket_question(BUCKET))["state"]["messages"])


async def back_up(client: Client, bucket: str) -> Backup:
    """Take a backup of a bucket."""
    inbox = client.new_inbox()
    chunks = await client.subscribe(inbox)
    question = json.dumps({"deliver_subject": inbox}).encode()
    subject = f"$JS.API.STREAM.SNAPSHOT.{jetstream.stream(bucket)}"
    begun = json.loads((await client.request(subject, question, timeout=PATIENCE)).data)
    found: list[bytes] = []
    while True:
        message = await chunks.next_msg(10)
        if not message.data:
            return {"config": begun["config"], "state": begun["state"]}, found
        found.append(message.data)
        if message.reply:
            await client.publish(message.reply, b"")


async def put_back(client: Client, bucket: str, backup: Backup) -> None:
    """Delete the bucket, and restore it from a backup."""
    stream = jetstream.stream(bucket)
    await client.request(f"$JS.API.STREAM.DELETE.{stream}", b"", timeout=PATIENCE)
    question = json.dumps(backup[0]).encode()
    answer = await client.request(f"$JS.API.STREAM.RESTORE.{stream}", question, timeout=PATIENCE)
    begun = json.loads(answer.data)
    for chunk in (*backup[1], b""):
        answer = await client.request(begun["deliver_subject"], chunk, timeout=PATIENCE)
    assert "error" not in json.loads(answer.data or b"{}")


@contextlib.contextmanager
def restored_from_backup(server: Nats, bucket: str) -> Iterator[None]:
    """Take a backup on entry and restore it on exit."""

    async def taking() -> Backup:
        client = await nats.connect(server.url, allow_reconnect=False)
        try:
            return await back_up(client, bucket)
        finally:
            await client.close()

    async def putting(backup: Backup) -> None:
        client = await nats.connect(server.url, allow_reconnect=False)
        try:
            await put_back(client, bucket, backup)
        finally:
            await client.close()

    backup = asyncio.run(taking())
    yield
    asyncio.run(putting(backup))
