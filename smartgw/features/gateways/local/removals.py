"""Signed notices with which machines tell a former member that it was removed.

A machine that was unreachable during its removal cannot learn of it from NATS, which rejects its
keys. Each remaining machine therefore signs a notice as soon as it sees the removal. At that time
the removed machine still knows the signing key, because a key rotation waits for every member.
A removal is final, so a notice needs no protection against replays.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Final

from pydantic import TypeAdapter

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import load_keys
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Installation, Machine
from smartgw_hosts.files import write_atomic
from smartgw_hosts.protocol.identity import PublicKey, decode64, encode64

type Notices = Mapping[str, str]
"""One machine's signatures in base64url, by `notice_id`."""

MAX_NOTICES: Final = 256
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
    except FileNotFoundError, ValueError:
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
        except KeyError, ValueError:
            return False
        keys = (PublicKey.parse(entry.signing) for entry in signer.trusted_keys)
        return any(key.verify(_CONTEXT, name.encode(), signature) for key in keys)

    witnesses = [machine for machine in membership.trusted if has_removed(machine, local)]
    others = [machine for machine in membership.trusted if machine not in witnesses]
    for witness in witnesses:
        if not any(has_removed(other, witness) for other in others):
            return witness
    return None
