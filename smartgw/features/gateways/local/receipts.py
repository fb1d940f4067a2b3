"""Lets a machine find out that its disk is outdated, or a copy of a running machine's disk.

An old disk may know none of the current machines or keys, so it cannot authenticate anyone else.
It can always authenticate itself, with a key that never leaves it and is never rotated:

- Whenever the machines or the keys change, a machine records a new *milestone* on its disk, and
  then publishes a *receipt* for that milestone in its record. A genuine receipt for a milestone
  that the disk lacks proves that the disk is outdated, whoever presents it. Receipts cannot be
  forged, and replaying one has no effect on a current disk.
- A receipt contains the hash of a *confirmation*, which the machine reveals only when it stops. The
  other machines can therefore tell why it is down without trusting the messenger.
- A machine that is challenged at its own address shows whether it is another instance.

The functions raise OSError or KeyFileError if the directory cannot be read or written.
"""

import hashlib
import hmac
import json
import re
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import write_if_changed
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Machine
from smartgw_hosts import keyfile
from smartgw_hosts.files import write_atomic

STEP: Final = "disk"
MAX_MILESTONES: Final = 256
_RECEIPT: Final = re.compile(r"([1-9][0-9]{0,17}) ([0-9a-f]{32}) ([0-9a-f]{32})")
"""The milestone's number, its fingerprint, and the hash of its confirmation."""
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_CONFIRMATION_SECONDS: Final = 60.0
"""How long a confirmation is kept in any case, because a stopped machine is not missed at once."""


def receipt_of(machine: Machine) -> str:
    """Return the latest receipt that a machine has published, or ""."""
    receipt = dict(machine.progress).get(STEP, "")
    return receipt if _RECEIPT.fullmatch(receipt) else ""


def fingerprint_of(membership: Membership, local: Machine) -> str:
    """Return a hash of everything whose change begins a new milestone."""
    machines = [(machine.id, machine.joined_at, machine.state) for machine in membership.machines]
    rotations = [(entry.id, entry.number, entry.phase) for entry in membership.rotations]
    # A copy that takes over at another address makes the original outdated.
    return _digest(json.dumps([machines, rotations, local.address]))


def issue(directory: MachineDirectory, membership: Membership, local: Machine) -> str:
    """Durably record the current milestone, and return its receipt."""
    fingerprint = fingerprint_of(membership, local)
    milestones = _load_milestones(directory)
    number = max(milestones, default=0)
    if milestones.get(number) != fingerprint:
        number += 1
        milestones[number] = fingerprint
        write_atomic(directory.milestones, json.dumps(sorted(milestones.items())[-MAX_MILESTONES:]))
    return f"{number} {fingerprint} {_digest(_confirmation(directory, number, fingerprint))}"


def repair_milestones(directory: MachineDirectory, saved: Machine) -> bool:
    """Rewrite damaged milestones from the machine's saved record. Return whether that was needed.

    The record is on the same disk, so an outdated disk gains no milestone that it has not seen.
    """
    match = _RECEIPT.fullmatch(receipt_of(saved))
    known = {} if match is None else {int(match[1]): match[2]}
    with suppress(ValueError, TypeError):
        milestones = _load_milestones(directory)
        if known.items() <= milestones.items():
            return False
    write_atomic(directory.milestones, json.dumps(list(known.items())))
    return True


def confirm_outdated(directory: MachineDirectory, receipt: str) -> str | None:
    """Return the confirmation for an untrusted receipt if it proves that this disk is outdated."""
    if (match := _RECEIPT.fullmatch(receipt)) is None:
        return None
    number = int(match[1])
    milestones = _load_milestones(directory)
    # The numbers alone are not enough, because an old disk may have reached milestones of its own.
    if number < min(milestones, default=0) or milestones.get(number) == match[2]:
        return None
    confirmation = _confirmation(directory, number, match[2])
    return confirmation if hmac.compare_digest(_digest(confirmation), match[3]) else None


def store_confirmations(
    directory: MachineDirectory, membership: Membership, confirmations: Collection[str]
) -> None:
    """Keep those of the untrusted confirmations that match a machine's latest receipt."""
    by_digest = {_digest(confirmation): confirmation for confirmation in confirmations}
    for machine in membership.trusted:
        if confirmation := by_digest.get(receipt_of(machine).rpartition(" ")[2]):
            write_if_changed(_confirmation_file(directory, machine.id), confirmation)


def load_confirmations(directory: MachineDirectory, membership: Membership) -> dict[str, str]:
    """Return the confirmations of the machines that have stopped as outdated, by machine ID."""
    confirmations = {}
    for machine in membership.trusted:
        with suppress(FileNotFoundError):
            confirmation = _confirmation_file(directory, machine.id).read_text()
            if receipt_of(machine).endswith(_digest(confirmation)):
                confirmations[machine.id] = confirmation
    return confirmations


def forget_confirmations(directory: MachineDirectory) -> None:
    """Delete the stored confirmations. Call this while every machine is up."""
    for path in directory.managed.glob(_confirmation_file(directory, "*").name):
        if path.stat().st_mtime < time.time() - _CONFIRMATION_SECONDS:
            path.unlink()


def answer_challenge(directory: MachineDirectory, challenge: str) -> str:
    """Prove that this instance has the machine's disk, or a copy of it."""
    instance = _instance(directory)
    return f"{instance} {_sign(directory, 'instance', instance, challenge)}"


def is_other_instance(directory: MachineDirectory, challenge: str, answer: str) -> bool:
    """Return whether an untrusted answer comes from another running instance of this machine."""
    instance, _, signature = answer.partition(" ")
    expected = _sign(directory, "instance", instance, challenge)
    is_genuine = signature.isascii() and hmac.compare_digest(signature, expected)
    return is_genuine and instance != _instance(directory)


def _instance(directory: MachineDirectory) -> str:
    """Return an ID that a supervisor shares with its gateway, but not with a copy of its disk."""
    lock = directory.supervisor_lock.stat()
    boot = _BOOT_ID.read_text() if _BOOT_ID.exists() else ""
    return _digest(f"{boot} {lock.st_dev} {lock.st_ino}")


def _load_milestones(directory: MachineDirectory) -> dict[int, str]:
    try:
        return dict(json.loads(directory.milestones.read_bytes()))
    except FileNotFoundError:
        return {}


def _confirmation(directory: MachineDirectory, number: int, fingerprint: str) -> str:
    return _sign(directory, "milestone", str(number), fingerprint)


def _confirmation_file(directory: MachineDirectory, machine_id: str) -> Path:
    return directory.managed / f"outdated-{machine_id}.txt"


def _sign(directory: MachineDirectory, *parts: str) -> str:
    key = keyfile.load(directory.nats_operator_key).secret(b"disk-receipts")
    return hmac.new(key, json.dumps(parts).encode(), "sha256").hexdigest()


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:32]
