"""The step that does a machine's share of each phase of a key rotation."""

import asyncio
import os
import time
from pathlib import Path
from typing import Any, Final

from smartgw.client.client import ApiClient
from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import PrivateKeys, load_keys, write_if_changed
from smartgw.features.gateways.records import MACHINE_KEYS_CODEC, Rotation
from smartgw.features.gateways.rotation.plan import (
    HOST_WAIT_SECONDS,
    STEP,
    progress_line,
    waits_for_hosts,
)
from smartgw.machine.supervisor.nats_config import is_nats_config_current
from smartgw.machine.supervisor.steps import LocalMachine, Step
from smartgw.state.disk.folder import retired_key_file
from smartgw.state.effects import name_some
from smartgw_hosts import keyfile
from smartgw_hosts.system import sync_path

_HANDOVER_RETRY_SECONDS: Final = 15.0

type KeysInUse = dict[str, Any]
"""The response of `GET /api/v3/rotations/keys`."""


class RotationStep(Step):
    """Installs new keys and has the gateway load them. It must run after the NATS step."""

    name = STEP

    def __init__(self) -> None:
        self._next_handover = 0.0
        self._drain_deadlines: dict[str, float] = {}
        self._offered_since: dict[str, float] = {}

    async def reconcile(self, machine: LocalMachine) -> str | None:
        rotations = [entry for entry in machine.membership.rotating if entry.phase != "requested"]
        # A handover would undo the drain of a machine that is leaving.
        if not rotations or machine.record.state != "active":
            return None
        machine.keep_awake()
        for rotation in rotations:
            _install_keys(machine, rotation)
        try:
            in_use = await self._load_keys(machine)
            obstacles = [
                await _obstacle(machine, rotation, in_use)
                or self._host_obstacle(machine, rotation, in_use)
                or self._drain_obstacle(machine, rotation, in_use)
                or _drop_retired_key(machine, rotation, in_use)
                for rotation in rotations
            ]
        except CommandError:  # the gateway is starting, or NATS is unavailable
            return dict(machine.record.progress).get(STEP)
        return "\n".join(map(progress_line, rotations, obstacles, strict=True))

    def _host_obstacle(
        self, machine: LocalMachine, rotation: Rotation, in_use: KeysInUse | None
    ) -> str | None:
        """Give the cluster's hosts a limited time to store the new cluster key."""
        if in_use is None or rotation.phase != "add" or rotation.cluster != machine.record.cluster:
            return None
        now = time.monotonic()
        offered_for = now - self._offered_since.setdefault(rotation.new_key, now)
        hosts = in_use["hosts_behind"]
        if not hosts or not waits_for_hosts(rotation, offered_for=offered_for):
            return None
        advice = f"waiting for at most {HOST_WAIT_SECONDS:.0f} s"
        return f"hosts lack the new key: {name_some(hosts)} ({advice})"

    def _drain_obstacle(
        self, machine: LocalMachine, rotation: Rotation, in_use: KeysInUse | None
    ) -> str | None:
        """Keep the old cluster key listed while the previous gateway process still signs with it.

        That process accepts requests on its open connections until the drain timeout. Streams can
        last longer, but they continue without the key and must not delay its removal.
        """
        is_switching = rotation.phase == "switch" and rotation.cluster == machine.record.cluster
        if in_use is None or not is_switching:
            return None
        now = time.monotonic()
        deadline = self._drain_deadlines.setdefault(rotation.new_key, now + in_use["drain_timeout"])
        if now < deadline and machine.services.has_draining_gateway():
            return "draining the previous gateway process"
        return None

    async def _load_keys(self, machine: LocalMachine) -> KeysInUse | None:
        """Return the gateway's keys. If the files differ, replace the gateway and return None."""
        in_use: KeysInUse = await asyncio.to_thread(
            ApiClient(machine.api).get, "/api/v3/rotations/keys"
        )
        if _matches_files(in_use, machine.directory):
            return in_use
        if time.monotonic() > self._next_handover and not await machine.services.replace_gateway():
            self._next_handover = time.monotonic() + _HANDOVER_RETRY_SECONDS
        return None


def _install_keys(machine: LocalMachine, rotation: Rotation) -> None:
    """Bring the key files in line with a phase. Every intermediate state can be resumed."""
    directory = machine.directory
    if rotation.key == "machine-keys":
        pending = directory.next_machine_key
        if rotation.phase == "add":
            if not pending.exists():
                keyfile.generate(pending)
        elif pending.exists() and PrivateKeys(keyfile.load(pending)).public == machine.record.keys:
            os.replace(pending, directory.machine_key)
            sync_path(directory.keys)
    elif rotation.key == "cluster-key":
        if rotation.phase == "switch" and (content := _unseal(directory, rotation)):
            _install_cluster_key(directory, content)
    else:
        _install_encryption_key(directory, rotation)


def _install_cluster_key(directory: MachineDirectory, content: str) -> None:
    current = directory.cluster_key
    if current.read_text() != content:
        # The next gateway needs the previous public key to verify its saved state.
        write_if_changed(retired_key_file(current), f"{keyfile.load(current).public_key.text}\n")
        write_if_changed(current, content)


def _drop_retired_key(
    machine: LocalMachine, rotation: Rotation, in_use: KeysInUse | None
) -> str | None:
    """Stop trusting files signed by the previous cluster key, or return why that must wait."""
    if in_use is None or rotation.phase != "drop" or rotation.cluster != machine.record.cluster:
        return None
    if obstacle := _disk_obstacle(rotation, in_use):
        return obstacle
    retired = retired_key_file(machine.directory.cluster_key)
    if retired.exists():
        retired.unlink()
        sync_path(retired.parent)
    return None


def _install_encryption_key(directory: MachineDirectory, rotation: Rotation) -> None:
    primary = directory.encryption_key
    secondary = directory.secondary_encryption_key
    if _key_id(primary) == rotation.new_key_id:
        if rotation.phase == "drop":
            _copy(primary, secondary)
        return
    if content := _unseal(directory, rotation):
        write_if_changed(secondary, content)
    if rotation.phase == "switch" and _key_id(secondary) == rotation.new_key_id:
        content = secondary.read_text()
        _copy(primary, directory.retired_encryption_key(_key_id(primary)))
        _copy(primary, secondary)
        write_if_changed(primary, content)


async def _obstacle(
    machine: LocalMachine, rotation: Rotation, in_use: KeysInUse | None
) -> str | None:
    """Return why this machine has not completed the current phase, or None if it has."""
    if rotation.key == "machine-keys":
        return await _machine_keys_obstacle(machine, rotation)
    if in_use is None:
        return "restarting the gateway (if this persists, read logs/gateway.log)"
    if rotation.key == "cluster-key":
        return _cluster_key_obstacle(machine, rotation, in_use)
    if rotation.new_key_id not in in_use["encryption_keys"][: 2 if rotation.phase == "add" else 1]:
        return "it has not received the new key"
    if rotation.phase == "switch" and not in_use["reencrypted"]:
        return "re-encrypting secrets (if this persists, check that acme.directories lists a CA)"
    return _disk_obstacle(rotation, in_use) if rotation.phase == "switch" else None


def _disk_obstacle(rotation: Rotation, in_use: KeysInUse) -> str | None:
    """Keep the previous key while the gateway needs it to restart without NATS."""
    # A removed machine knows even the new key, so a broken disk must not delay the next rotation.
    if in_use["state_saved"] or (rotation.urgent and rotation.repeat):
        return None
    return "saving its state with the new key (if this persists, read logs/gateway.log)"


def _cluster_key_obstacle(
    machine: LocalMachine, rotation: Rotation, in_use: KeysInUse
) -> str | None:
    cluster = machine.membership.cluster(rotation.cluster or "")
    if cluster is None or {*in_use["listed_keys"].get(cluster.id, ())} != {*cluster.keys}:
        return "updating the cluster directory"
    if cluster.id != machine.record.cluster:
        return None
    if rotation.phase != "add":
        return None if in_use["cluster_key"] == rotation.new_key else "switching to the new key"
    if _unseal(machine.directory, rotation) is None:
        return "it has not received the new key"
    return None


async def _machine_keys_obstacle(machine: LocalMachine, rotation: Rotation) -> str | None:
    directory = machine.directory
    if rotation.phase == "add":
        keys = PrivateKeys(keyfile.load(directory.next_machine_key)).public
        if machine.record.other_keys != keys:
            api = ApiClient(machine.api)
            body = {"keys": MACHINE_KEYS_CODEC.dump(keys)}
            await asyncio.to_thread(api.put, "/api/v3/rotations/machine-keys", body)
            return "publishing its new keys"
        if any(other.other_keys is None for other in machine.membership.machines):
            return "waiting for the other machines' new keys"
    own_keys = load_keys(directory)
    is_applied = (
        own_keys.public == machine.record.keys
        and directory.tls_key.read_text() == own_keys.tls_key
        and directory.tls_roots.read_text() == machine.membership.tls_roots
        and is_nats_config_current(directory)
    )
    return None if is_applied else "reloading NATS"


def _unseal(directory: MachineDirectory, rotation: Rotation) -> str | None:
    """Return the content of the new key's file, or None if it is not meant for this machine."""
    keys = load_keys(directory)
    sealed = dict(rotation.sealed).get(keys.public.box)
    return None if sealed is None else keys.unseal(sealed).decode()


def _matches_files(in_use: KeysInUse, directory: MachineDirectory) -> bool:
    key_ids = map(_key_id, (directory.encryption_key, directory.secondary_encryption_key))
    return bool(
        in_use["cluster_key"] == keyfile.load(directory.cluster_key).public_key.text
        and in_use["encryption_keys"] == list(dict.fromkeys(key_ids))
    )


def _key_id(path: Path) -> str:
    return keyfile.load(path).public_key.key_id


def _copy(source: Path, target: Path) -> None:
    write_if_changed(target, source.read_text())
