"""Exchanges the membership and the machine's progress with the local gateway."""

import asyncio
import logging
import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from typing import Any

from smartgw.client.client import ApiEndpoint, ApiResponse, Body, Unreachable, send_api_request
from smartgw.client.errors import CommandError
from smartgw.features.gateways.local import peer_check, receipts, removals
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.nats_health import NatsHealth
from smartgw.features.gateways.local.peer_check import PeerAnswer, PeerQuery
from smartgw.features.gateways.local.status import Departure, mark_departure
from smartgw.features.gateways.membership import MEMBERSHIP_PATH, PROGRESS_PATH, Membership
from smartgw.features.gateways.records import Machine
from smartgw.features.gateways.service import with_report
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor.config import read_initial_settings

_log = logging.getLogger(__name__)


class SyncDecision(Enum):
    """What to do about the membership that the gateway has."""

    IGNORE = auto()
    ADOPT = auto()
    SEED = auto()
    LEAVE = auto()


def evaluate(
    record: Machine, saved: Membership, seen: Membership | None, *, live: bool, state_revision: int
) -> SyncDecision:
    """Compare the gateway's membership with the one that the machine has saved.

    Args:
        record: This machine's saved record.
        saved: The saved membership.
        seen: The gateway's membership, or None if the shared state has none.
        live: Whether the gateway is following NATS, rather than serving its own copy.
        state_revision: The revision of the gateway's shared state.

    Raises:
        CommandError: The shared state does not belong to this machine's installation.
    """
    if seen is not None and seen.installation.id == saved.installation.id:
        current = seen.machine(record.id)
        # A machine that joined later may have been given the same name.
        if current is not None and current.joined_at == record.joined_at:
            if not live and seen.revision <= saved.revision:
                return SyncDecision.IGNORE
            return SyncDecision.LEAVE if current.state == "removed" else SyncDecision.ADOPT
        if saved.revision > 0:
            # An older copy may predate the record. A newer one counts even if it is not live,
            # because the other machines disconnect this one as soon as they see the deletion.
            return SyncDecision.LEAVE if state_revision > saved.revision else SyncDecision.IGNORE
    if not live:
        return SyncDecision.IGNORE
    # Only `init` saves revision 0. Any other copy may be outdated, and must never be stored.
    if saved.revision == 0 and len(saved.machines) == 1:
        return SyncDecision.SEED
    raise CommandError(
        "NATS does not have the records of this installation; restore them with `smartgw backup "
        "restore`"
    )


def departed(saved: Membership, seen: Membership, *, state_revision: int) -> list[Machine]:
    """Return the machines whose records were deleted, unless `seen` may predate their joins."""
    if state_revision <= saved.revision:
        return []
    present = {(machine.id, machine.joined_at) for machine in seen.machines}
    return [machine for machine in saved.machines if (machine.id, machine.joined_at) not in present]


class MembershipSync:
    """Keeps the saved membership up to date.

    Attributes:
        membership: The latest known membership. It always contains this machine.
        live: Whether the last poll found this machine's record in NATS.
    """

    def __init__(self, directory: MachineDirectory, machine_id: str, saved: Membership) -> None:
        self.machine_id = machine_id
        self.membership = saved
        self.live = False
        self._directory = directory
        self._last_body: Any = None

    @property
    def record(self) -> Machine:
        record = self.membership.machine(self.machine_id)
        assert record is not None
        return record

    async def poll(self, api: ApiEndpoint | None) -> None:
        """Fetch and save the membership, or mark the directory if the machine has left.

        Raises:
            CommandError: The gateway's answer shows a problem that the operator must fix.
            OSError: The membership cannot be saved.
        """
        was_live = self.live
        try:
            response = await _request(api, "GET", MEMBERSHIP_PATH, accept=(404,))
        finally:
            self.live = False  # not earlier, or the machine would seem unready during every poll
        if response is None:
            return
        body = response.body if response.status == 200 else None
        if was_live and body == self._last_body:
            self.live = True
            return
        self._last_body = body
        seen = None if body is None else Membership.from_json(body)
        live = body is None or body["live"]
        revision = 0 if body is None else body["state_revision"]
        verdict = evaluate(self.record, self.membership, seen, live=live, state_revision=revision)
        if verdict is SyncDecision.SEED:
            settings = {"settings": read_initial_settings(self._directory)}
            await _request(api, "PUT", MEMBERSHIP_PATH, self.membership.to_json() | settings)
        elif verdict is SyncDecision.LEAVE:
            mark_departure(self._directory, Departure.REMOVED)
        elif verdict is SyncDecision.ADOPT and seen is not None:
            # This comes first, because the next report would replace the receipt.
            if await self._is_outdated(
                receipts.receipt_of(seen.machine(self.machine_id) or self.record)
            ):
                mark_departure(self._directory, Departure.OUTDATED)
                return
            if seen != self.membership:
                gone = departed(self.membership, seen, state_revision=revision)
                removals.sign_notices(self._directory, seen.installation, gone)
                self._directory.save(self.machine_id, seen)
                self.membership = seen
            self.live = live

    async def check_peers(self, *, address_lost: bool) -> Departure | None:
        """Exchange evidence with the machines outside NATS, and return why this one must stop.

        Raises:
            OSError, KeyFileError: A file cannot be read or written.
        """
        directory = self._directory
        overrides = MembershipOverrides(directory)
        membership = overrides.with_removals(self.membership)
        removed = (machine for machine in membership.machines if machine.state == "removed")
        removals.sign_notices(directory, membership.installation, removed)
        health = NatsHealth.load(directory)
        if self.live and health.quorum and not (health.down or health.excluded or address_lost):
            receipts.forget_confirmations(directory)
            return None  # NATS would deliver a removal or a receipt
        known = receipts.load_confirmations(directory, membership)
        answers, is_copy = await asyncio.gather(
            self._query_members(*known.values()), self._is_copy()
        )
        if is_copy:
            return Departure.COPY
        if self._confirms_removal(answers):
            return Departure.REMOVED
        if await self._is_outdated(*(answer.receipt for answer in answers.values())):
            return Departure.OUTDATED
        membership = overrides.with_removals(self.membership)
        for answer in answers.values():
            receipts.store_confirmations(directory, membership, answer.confirmations)
        return None

    async def is_removed(self) -> bool:
        """Ask the other machines whether they have removed this one. Raises OSError."""
        return self._confirms_removal(await self._query_members())

    def _confirms_removal(self, answers: Mapping[str, PeerAnswer]) -> bool:
        # A machine that has responded may have been removed in the meantime.
        membership = MembershipOverrides(self._directory).with_removals(self.membership)
        notices = {machine_id: answer.notices for machine_id, answer in answers.items()}
        witness = removals.find_witness(membership, self.record, notices)
        if witness is not None:
            _log.warning("%s confirms that this machine was removed; stopping", witness.id)
        return witness is not None

    async def _is_outdated(self, *candidates: str) -> bool:
        """Return whether a receipt proves that this disk is outdated. If so, tell the others."""
        checked = (receipts.confirm_outdated(self._directory, receipt) for receipt in candidates)
        if confirmations := set(filter(None, checked)):
            await self._query_members(*confirmations)
        return bool(confirmations)

    async def _query_members(self, *confirmations: str) -> dict[str, PeerAnswer]:
        """Return the unverified answers of the other machines, by machine ID."""
        overrides = MembershipOverrides(self._directory)
        membership = overrides.with_addresses(overrides.with_removals(self.membership))
        installation = membership.installation
        ids = [removals.notice_id(installation, machine) for machine in membership.trusted]

        async def query(peer: Machine) -> tuple[str, PeerAnswer]:
            message = PeerQuery(
                sender=removals.notice_id(installation, self.record),
                ids=ids,
                receipt=receipts.receipt_of(peer),
                confirmations=list(confirmations),
            )
            address = peer.address_from(self.record.cluster)
            return peer.id, await self._send(address, peer.ports.peers, message)

        peers = (peer for peer in membership.trusted if peer.id != self.machine_id)
        return dict(await asyncio.gather(*map(query, peers)))

    async def query_former_machines(self) -> None:
        """Stop any former member that runs from a disk too old to know whom to ask."""
        queries = (
            self._send(former.address, former.port, PeerQuery(receipt=former.receipt))
            for former in self.membership.installation.former_machines
        )
        await asyncio.gather(*queries)

    async def _is_copy(self) -> bool:
        """Return whether another instance of this machine runs at the address in its record."""
        challenge = secrets.token_hex(16)
        record = self.record
        answer = await self._send(
            record.address, record.ports.peers, PeerQuery(challenge=challenge)
        )
        return receipts.is_other_instance(self._directory, challenge, answer.instance)

    async def _send(self, address: str, port: int, query: PeerQuery) -> PeerAnswer:
        return await peer_check.send((address, port), query)

    async def report(
        self, api: ApiEndpoint | None, progress: Mapping[str, str], version: str, in_use: Machine
    ) -> None:
        """Publish changes of the progress and of the addresses in use. Raises CommandError."""
        addresses: dict[str, Any] = {
            "address": in_use.address,
            "load_balancer": in_use.load_balancer,
            "public_address": in_use.public_address,
            "public_ipv6": in_use.public_ipv6,
            "http_port": in_use.ports.http,
            "https_port": in_use.ports.https,
            "dns_port": in_use.ports.dns,
        }
        if self.live and with_report(self.record, progress, version, **addresses) != self.record:
            body = {"progress": progress, "version": version, **addresses}
            await _request(api, "PUT", PROGRESS_PATH, body, accept=(404,))


async def _request(
    api: ApiEndpoint | None, method: str, path: str, body: Body = None, accept: tuple[int, ...] = ()
) -> ApiResponse | None:
    """Send a request. Return None if the gateway or NATS is unavailable."""
    response = None
    if api is not None:
        with suppress(Unreachable):
            brief = replace(api, timeout=3.0)
            response = await asyncio.to_thread(send_api_request, brief, method, path, body)
    # A 401 means that a new gateway process has just replaced the token.
    if response is None or response.status in (401, 429, 503):
        return None
    if response.status >= 400 and response.status not in accept:
        raise CommandError(response.error)
    return response
