"""Signed notices with which machines tell a former member that it was removed.

A machine that was unreachable during its removal cannot learn of it from NATS, which rejects its
keys. Each remaining machine therefore signs a notice as soon as it sees the removal. At that time
the removed machine still knows the signing key, because a key rotation waits for every member.
A removal is final, so a notice needs no protection against replays.
"""

import asyncio
import hashlib
import json
import re
import ssl
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from pydantic import TypeAdapter

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import load_keys
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Installation, Machine
from smartgw_hosts.files import write_atomic
from smartgw_hosts.protocol.identity import PublicKey, decode64, encode64

Notices = Mapping[str, str]
"""One machine's signatures in base64url, by `notice_id`."""

NOTICES_PATH: Final = "/api/v3/join/removals"
MAX_NOTICES: Final = 256
QUERY_SECONDS: Final = 2.0
"""How long an unreachable machine can delay a start."""
_MAX_RESPONSE_BYTES: Final = 64 << 10
_CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)\r\n", re.IGNORECASE)
_CONTEXT: Final = b"smartgw/machine-removal/v1"
_NOTICES: Final = TypeAdapter(dict[str, str])


def notice_id(installation: Installation, machine: Machine) -> str:
    """Return an ID that only members can compute, and that changes if the machine joins again."""
    text = json.dumps([installation.id, machine.id, float(machine.joined_at)])
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def load_notices(directory: MachineDirectory) -> dict[str, str]:
    """Return the notices that this machine has signed, oldest first. Raises OSError."""
    try:
        return _NOTICES.validate_json(directory.removal_notices.read_bytes())
    except (FileNotFoundError, ValueError):
        return {}


def sign_notices(
    directory: MachineDirectory, installation: Installation, removed: Iterable[Machine]
) -> None:
    """Store a notice for each machine that has none yet. Raises OSError or KeyFileError."""
    for machine in removed:
        notices = load_notices(directory)
        name = notice_id(installation, machine)
        if name not in notices:
            notices[name] = encode64(load_keys(directory).signing.sign(_CONTEXT, name.encode()))
            newest = dict(list(notices.items())[-MAX_NOTICES:])
            write_atomic(directory.removal_notices, json.dumps(newest))


def find_witness(
    membership: Membership, local: Machine, responses: Mapping[str, Notices]
) -> Machine | None:
    """Return a trusted machine that has signed the removal of `local`, if there is one.

    `membership` may be outdated, so the signer may itself have been removed. Its notice does not
    count if a machine that still regards `local` as a member says so.

    Args:
        responses: The unverified notices from each machine's address, by machine ID.
    """

    def has_removed(signer: Machine, machine: Machine) -> bool:
        name = notice_id(membership.installation, machine)
        try:
            signature = decode64(responses[signer.id][name])
        except (KeyError, ValueError):
            return False
        keys = (PublicKey.parse(entry.signing) for entry in signer.trusted_keys)
        return any(key.verify(_CONTEXT, name.encode(), signature) for key in keys)

    witnesses = [machine for machine in membership.trusted if has_removed(machine, local)]
    others = [machine for machine in membership.trusted if machine not in witnesses]
    for witness in witnesses:
        if not any(has_removed(other, witness) for other in others):
            return witness
    return None


async def fetch_notices(membership: Membership, local: Machine) -> dict[str, Notices]:
    """Query the other machines, and return their unverified notices by machine ID."""
    installation = membership.installation
    query = {"ids": [notice_id(installation, machine) for machine in membership.trusted]}
    responses: dict[str, Notices] = {}

    async def fetch(peer: Machine) -> None:
        # Anyone may have taken over the address, so every kind of response must be survivable.
        with suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
            async with asyncio.timeout(QUERY_SECONDS):
                address = (peer.address_from(local.cluster), peer.ports.peers)
                body = await _post(address, installation.api_hostname, json.dumps(query).encode())
            responses[peer.id] = _NOTICES.validate_python(json.loads(body)["notices"])

    await asyncio.gather(*(fetch(peer) for peer in membership.trusted if peer.id != local.id))
    return responses


async def _post(address: tuple[str, int], hostname: str, query: bytes) -> bytes:
    """Send a query and return the response body. Raises OSError or ValueError.

    aiohttp would add 8 MiB to the supervisor for this one request, and `http.client` has no
    overall timeout.
    """
    # TLS cannot authenticate the peer, because a removal rotates the cluster key.
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    tls.set_alpn_protocols(["http/1.1"])
    head = (
        f"POST {NOTICES_PATH} HTTP/1.1\r\n"
        f"Host: {hostname}\r\n"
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
