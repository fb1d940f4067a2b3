"""The request with which machines check each other when NATS does not connect them.

Neither side is authenticated, because an outdated or removed machine lacks the current keys.
The messages therefore carry no secrets, and only evidence that the recipient can verify itself.
See the modules `removals` and `receipts`.
"""

import asyncio
import re
from contextlib import suppress
from typing import Annotated, Final

from pydantic import Field

from smartgw.base.hostnames import MACHINE_API_HOSTNAME
from smartgw.control.api.models import Model
from smartgw.features.gateways.local import receipts, removals
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import Departure, mark_departure
from smartgw.features.gateways.membership import Membership
from smartgw_hosts.pinned_tls import unverified_tls

PATH: Final = "/api/v3/join/verify"
QUERY_SECONDS: Final = 2.0
"""How long an unreachable machine can delay a start."""
_MAX_RESPONSE_BYTES: Final = 64 << 10
_CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)\r\n", re.IGNORECASE)
_Text = Annotated[str, Field(max_length=200)]
_Texts = Annotated[list[_Text], Field(max_length=removals.MAX_NOTICES)]


class PeerQuery(Model):
    """A machine's check. It names machines by hashes that only members can compute."""

    sender: _Text = Field(default="", description="The hash of the calling machine.")
    ids: _Texts = Field(default=[], description="The machines whose removal notices are requested.")
    receipt: _Text = Field(default="", description="The latest receipt of the called machine.")
    confirmations: _Texts = Field(default=[], description="Those of outdated machines.")
    challenge: _Text = Field(default="", description="A random text, if a machine calls itself.")


class PeerAnswer(Model):
    """What the called machine knows."""

    notices: dict[str, str] = Field(default={}, description="The removal notices, by requested ID.")
    receipt: _Text = Field(default="", description="The latest receipt of the calling machine.")
    confirmations: _Texts = Field(default=[], description="Those of outdated machines.")
    instance: _Text = Field(default="", description="The answer to the challenge.")


def answer(directory: MachineDirectory, membership: Membership, query: PeerQuery) -> PeerAnswer:
    """Answer a query, and stop this machine if it is outdated. Raises OSError or KeyFileError."""
    if own := receipts.confirm_outdated(directory, query.receipt):
        mark_departure(directory, Departure.OUTDATED)
        return PeerAnswer(confirmations=[own])
    with suppress(OSError):  # the caller needs the answer even if the disk is full
        receipts.store_confirmations(directory, membership, query.confirmations)
    signed = removals.load_notices(directory)
    latest = {
        removals.notice_id(membership.installation, machine): receipts.receipt_of(machine)
        for machine in membership.trusted
    }
    return PeerAnswer(
        notices={name: signed[name] for name in query.ids if name in signed},
        receipt=latest.get(query.sender, ""),
        confirmations=list(receipts.load_confirmations(directory, membership).values()),
        instance=query.challenge and receipts.answer_challenge(directory, query.challenge),
    )


async def send(address: tuple[str, int], query: PeerQuery) -> PeerAnswer:
    """Query a peer listener. Return its unverified answer, which is empty after any failure."""
    # Anyone may have taken over the address, so every kind of response must be survivable.
    try:
        async with asyncio.timeout(QUERY_SECONDS):
            body = await _post(address, query.model_dump_json().encode())
        return PeerAnswer.model_validate_json(body)
    except OSError, ValueError:
        return PeerAnswer()


async def _post(address: tuple[str, int], query: bytes) -> bytes:
    """Send a query and return the response body. Raises OSError or ValueError.

    aiohttp would add 8 MiB to the supervisor for this one request, and `http.client` has no
    overall timeout.
    """
    # TLS cannot authenticate the peer, because a removal rotates the cluster key.
    tls = unverified_tls()
    tls.set_alpn_protocols(["http/1.1"])
    head = (
        f"POST {PATH} HTTP/1.1\r\n"
        f"Host: {MACHINE_API_HOSTNAME}\r\n"
        "Accept-Encoding: identity\r\n"
        "Content-Type: application/json\r\n"
        f"Content-Length: {len(query)}\r\n\r\n"
    )
    reader, writer = await asyncio.open_connection(*address, ssl=tls)
    try:
        writer.write(head.encode() + query)
        length = _CONTENT_LENGTH.search(await reader.readuntil(b"\r\n\r\n"))
        if length is None or int(length[1]) > _MAX_RESPONSE_BYTES:
            raise ValueError("the response has no length, or is too large")
        return await reader.readexactly(int(length[1]))
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
        raise ValueError(f"invalid response: {error}") from None
    finally:
        writer.transport.abort()
