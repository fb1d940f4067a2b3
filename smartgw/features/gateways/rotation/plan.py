"""Decides when a key rotation enters its next phase, and which records that changes.

Every machine completes a phase before any machine starts the next, so a machine never uses a key
that another machine does not accept.
"""

import os
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import KeyChain, Machine, RotatedKey, Rotation, RotationPhase
from smartgw.features.gateways.sealing import seal
from smartgw.features.hosts.records import TOKENS, token_key
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import Record, key_of
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.identity import SEED_BYTES, Identity, PublicKey
from smartgw_hosts.tunnel.key_chain import MAX_LINKS, KeyLink

STEP: Final = "rotation"
HOST_WAIT_SECONDS: Final = 30.0
"""How long running hosts get to store a new cluster key. The others follow the key chain."""
_READY: Final = "ready"


def request(membership: Membership, keys: Iterable[RotatedKey], *, force: bool) -> StateChange:
    """Start rotating these keys, unless that is already under way.

    Args:
        force: Whether all cluster key rotations stop waiting for hosts.
    """
    rotations = {rotation.id: rotation for rotation in membership.rotating}
    for key in keys:
        clusters = [entry.id for entry in membership.clusters] if key == "cluster-key" else [None]
        for cluster in clusters:
            rotation = _requested(membership, key, cluster)
            rotations.setdefault(rotation.id, rotation)
    return _change(
        replace(rotation, forced=True) if force and rotation.cluster else rotation
        for rotation in rotations.values()
    )


def after_removal(membership: Membership, machine: Machine) -> StateChange:
    """Start rotating the shared secrets that a machine held, including any that were pending."""
    rotations = [_requested(membership, "encryption-key", None)]
    if any(other.id != machine.id for other in membership.machines_in(machine.cluster)):
        rotations.append(_requested(membership, "cluster-key", machine.cluster))
    switching = {rotation.id: rotation for rotation in membership.rotating if rotation.switching}
    rotations = [
        replace(switching[rotation.id], repeat=True) if rotation.id in switching else rotation
        for rotation in rotations
    ]
    urgent = {rotation.id for rotation in membership.rotating if rotation.urgent}
    return _change(
        replace(rotation, urgent=machine.state == "removed" or rotation.id in urgent)
        for rotation in rotations
    )


def waits_for_hosts(rotation: Rotation, *, offered_for: float) -> bool:
    """Return whether the phase `add` still waits for hosts that lack the new key.

    Args:
        offered_for: Seconds for which this machine has offered the new key.
    """
    return not rotation.forced and offered_for < HOST_WAIT_SECONDS


def with_successor(chain: KeyChain, old: Identity, new: PublicKey) -> KeyChain:
    """Return the chain with the old key's signature on the new key."""
    return replace(chain, links=(*chain.links, KeyLink.sign(old, new))[-MAX_LINKS:])


def check_not_switching(membership: Membership) -> None:
    """Check that the keys which a joining machine would receive are the ones in use."""
    if any(rotation.switching for rotation in membership.rotating):
        raise ChangeRefused(
            "rotation_in_progress",
            "The installation is switching to new keys, which usually takes less than a minute. "
            "To see the progress, run on a gateway: smartgw gateways rotate --status",
        )


def progress_line(rotation: Rotation, obstacle: str | None) -> str:
    """Return a machine's report on the current phase, for `Machine.progress`."""
    return f"{_label(rotation)}{obstacle or _READY}"


def obstacles(membership: Membership, rotation: Rotation) -> list[str]:
    """Return what keeps an unfinished rotation from entering its next phase."""
    if changing := [machine for machine in membership.machines if machine.state != "active"]:
        return [f"{machine.id} is still {machine.state}" for machine in changing]
    if earlier := _waits_for(membership, rotation):
        return [f"the rotation of the {earlier.title} comes first"]
    if rotation.phase == "requested" or _needs_new_key(membership, rotation):
        return []
    reports = ((machine.id, _report(machine, rotation)) for machine in membership.machines)
    return [
        f"{name}: {report or 'has not completed this phase yet'}"
        for name, report in reports
        if report != _READY
    ]


def advance(membership: Membership, now: float) -> StateChange:
    """Return the change that takes one rotation to its next phase, or an empty change."""
    for rotation in membership.rotating:
        if rotation.cluster is not None and membership.cluster(rotation.cluster) is None:
            return {key_of(rotation): None}
        if not obstacles(membership, rotation):
            return _change(_next_phase(membership, replace(rotation, since=now)))
    return {}


def _next_phase(membership: Membership, rotation: Rotation) -> Iterator[Record]:
    cluster = None if rotation.cluster is None else membership.cluster(rotation.cluster)
    machines = membership.machines if rotation.key == "machine-keys" else ()
    if rotation.phase == "requested" or _needs_new_key(membership, rotation):
        rotation = replace(rotation, phase="add", number=rotation.number + 1)
        if rotation.key != "machine-keys":
            rotation = _with_new_key(membership, rotation)
        if cluster is not None:
            yield replace(cluster, keys=(cluster.keys[0], rotation.new_key))
        yield rotation
    elif rotation.phase == "add":
        for machine in machines:
            assert machine.other_keys is not None, "a machine is ready once it has listed its keys"
            yield replace(machine, keys=machine.other_keys, other_keys=machine.keys)
        yield replace(rotation, phase="switch")
    elif rotation.phase == "switch":
        yield from (replace(machine, other_keys=None) for machine in machines)
        if cluster is not None:
            yield replace(cluster, keys=(rotation.new_key,))
        yield replace(rotation, phase="drop", sealed=())
    else:
        phase: RotationPhase = "requested" if rotation.repeat else "done"
        yield replace(rotation, phase=phase, repeat=False, forced=False)


def _with_new_key(membership: Membership, rotation: Rotation) -> Rotation:
    seed = os.urandom(SEED_BYTES)
    content = keyfile.content_of(seed).encode()
    boxes = sorted(machine.keys.box for machine in _holders(membership, rotation))
    return replace(
        rotation,
        new_key=Identity.from_seed(seed).public_key.text,
        sealed=tuple((box, seal(box, content)) for box in boxes),
    )


def _needs_new_key(membership: Membership, rotation: Rotation) -> bool:
    """Return whether the rotation must start over, for example because a machine has joined."""
    if rotation.key == "machine-keys":
        return False
    cluster = None if rotation.cluster is None else membership.cluster(rotation.cluster)
    if cluster is not None and rotation.new_key not in cluster.keys:
        return True
    current_recipients = {machine.keys.box for machine in _holders(membership, rotation)}
    sealed_recipients = {box for box, _ in rotation.sealed}
    machines_changed = current_recipients != sealed_recipients
    return rotation.phase == "add" and machines_changed


def _holders(membership: Membership, rotation: Rotation) -> tuple[Machine, ...]:
    if rotation.cluster is None:
        return membership.machines
    return membership.machines_in(rotation.cluster)


def _waits_for(membership: Membership, rotation: Rotation) -> Rotation | None:
    """Return a rotation that must finish first, so that no secret is sealed to an old box key."""
    for other in membership.rotating:
        if rotation.key != "machine-keys":
            if other.key == "machine-keys" and not rotation.switching:
                return other
        elif rotation.phase == "requested" and other.switching:
            return other
    return None


def _requested(membership: Membership, key: RotatedKey, cluster: str | None) -> Rotation:
    rotation = Rotation(key=key, cluster=cluster)
    number = next((old.number for old in membership.rotations if old.id == rotation.id), 0)
    return replace(rotation, number=number)


def _report(machine: Machine, rotation: Rotation) -> str | None:
    label = _label(rotation)
    lines = dict(machine.progress).get(STEP, "").splitlines()
    return next((line.removeprefix(label) for line in lines if line.startswith(label)), None)


def _label(rotation: Rotation) -> str:
    return f"{rotation.id} {rotation.number} {rotation.phase}: "


def _change(records: Iterable[Record]) -> StateChange:
    return {key_of(record): record for record in records}


def gateway_token_revocation(state: ConfigState) -> StateChange:
    """Return the change that revokes all gateway tokens."""
    tokens = state.listed_records(TOKENS, EnrollmentToken)
    return {token_key(token.token_id): None for token in tokens if token.role == "gateway"}
