"""API endpoints for rotating an installation's keys."""

import base64
from dataclasses import replace
from typing import Any

from nacl.exceptions import CryptoError
from pydantic import Field

from smartgw.base.permissions import Permission
from smartgw.control.api.models import Model, Time, rfc3339
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, ResponseSpec, endpoint
from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import ApiError, BadBody
from smartgw.control.context import Context
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import (
    INSTALLATION_KEY,
    MACHINE_KEYS_CODEC,
    RotatedKey,
    RotationPhase,
)
from smartgw.features.gateways.rotation import plan
from smartgw.features.gateways.rotation.backup_signer import with_backup_key
from smartgw.features.gateways.rotation.service import RotationService
from smartgw.features.gateways.sealing import seal
from smartgw.features.gateways.service import membership_of
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.kinds import key_of


class RotationStatus(Model):
    """The latest rotation of a key."""

    id: str = Field(examples=["cluster-key-east"])
    key: RotatedKey
    title: str = Field(examples=["cluster key of east"])
    phase: RotationPhase
    since: Time | None = Field(description="When the phase began, or null before the start.")
    waiting_for: list[str] = Field(description="What keeps the next phase from starting.")


class RotationList(Model):
    """The latest rotation of each key."""

    rotations: list[RotationStatus]


class RotationRequest(Model):
    """The keys to rotate."""

    keys: list[RotatedKey] = Field([], max_length=3, examples=[["encryption-key"]])
    force: bool = Field(
        False, description="Switch cluster keys although some hosts have not stored the new key."
    )
    backup_key: str | None = Field(
        None,
        pattern="^[A-Za-z0-9+/]{43}=$",
        description="The public half of a new backup key, in base64. It applies immediately.",
    )
    backup_signer: str | None = Field(
        None,
        pattern="^[A-Za-z0-9+/]{43}=$",
        description="The signing key that is derived from the new backup key, in base64.",
    )


class KeysInUse(Model):
    """The keys that this gateway has loaded."""

    cluster_key: str | None = Field(description="The public half of its cluster key.")
    listed_keys: dict[str, list[str]] = Field(description="Each cluster's keys in the directory.")
    drain_timeout: float = Field(description="The value of `processes.drain_timeout`.")
    hosts_behind: list[str] = Field(description="The first 1,000 hosts that lack a listed key.")
    encryption_keys: list[str] = Field(description="The key IDs, beginning with the primary key.")
    reencrypted: bool = Field(description="Whether all secrets use the primary key.")
    state_saved: bool = Field(
        description="Whether the state is on disk, signed by the current key."
    )


class NextMachineKeys(Model):
    """The public keys that this gateway's machine is about to use."""

    keys: dict[str, str] = Field(max_length=16, examples=[{"nats_gateway": "ADTQS7ZC..."}])


_ROTATIONS = ResponseSpec(200, "The rotations.", RotationList)
_NO_INSTALLATION = ResponseSpec(404, "The installation was not created by `smartgw init`.")


class RotationApi(Endpoints, tag="gateways"):
    """Starts key rotations and shows their progress."""

    def __init__(self, context: Context, service: RotationService) -> None:
        self._context = context
        self._service = service

    @endpoint("GET", "/api/v3/rotations", _ROTATIONS, _NO_INSTALLATION, permission=Permission.ADMIN)
    async def list_rotations(self, call: ApiRequest) -> Reply:
        """List the key rotations."""
        return _reply(self._context.state)

    @endpoint(
        "POST", "/api/v3/rotations", _ROTATIONS, _NO_INSTALLATION, permission=Permission.ADMIN
    )
    async def start_rotations(self, call: ApiRequest, body: RotationRequest) -> Reply:
        """Start rotating keys.

        The gateways complete the rotations in the background. Keys that are already being rotated
        are skipped.
        """
        if (body.backup_key is None) != (body.backup_signer is None):
            raise BadBody(("/backup_signer", "must be given together with backup_key"))
        if body.backup_key is not None:
            _check_backup_key(body.backup_key)

        def start(state: ConfigState) -> StateChange:
            membership = _membership(state)
            change = dict(plan.request(membership, body.keys, force=body.force))
            if "cluster-key" in body.keys:
                # These tokens pin the old key, so only a thief who ignores the pin could use them.
                change |= plan.gateway_token_revocation(state)
            if body.backup_key is not None and body.backup_signer is not None:
                encryptor = self._service.reencryption.encryptor
                assert encryptor is not None  # every machine has an encryption key
                seed = base64.b64decode(body.backup_signer)
                change[INSTALLATION_KEY] = with_backup_key(
                    membership.installation, body.backup_key, seed, encryptor
                )
            return change

        committed = await store_of(self._context).commit(start, call.intent)
        if committed.change:
            details = body.model_dump(exclude={"backup_signer"})
            await self._context.audit.record(call, "keys.rotate", {}, None, details)
        return _reply(committed.before.with_change(committed.change)[0])

    @endpoint(
        "GET",
        "/api/v3/rotations/keys",
        KeysInUse,
        permission=Permission.ADMIN,
        internal=True,
        documented=False,
    )
    async def get_keys_in_use(self, call: ApiRequest) -> Reply:
        """Get the keys that this gateway has loaded.

        The supervisor compares them with the key files during a rotation.
        """
        return Reply(await self._service.keys_in_use())

    @endpoint(
        "PUT",
        "/api/v3/rotations/machine-keys",
        ResponseSpec(204, "The keys are stored."),
        _NO_INSTALLATION,
        ResponseSpec(409, "No rotation is waiting for new machine keys."),
        permission=Permission.ADMIN,
        internal=True,
        documented=False,
    )
    async def add_machine_keys(self, call: ApiRequest, body: NextMachineKeys) -> Reply:
        """Publish the new keys of this gateway's machine.

        The supervisor calls this with the operator token during a rotation.
        """
        call.require_operator()

        def add(state: ConfigState) -> StateChange:
            membership = _membership(state)
            machine = membership.machine(self._context.settings.gateway)
            phases = {rotation.key: rotation.phase for rotation in membership.rotating}
            if machine is None or phases.get("machine-keys") != "add":
                raise ApiError(409, "not_rotating", "the machines are not adding keys")
            try:
                keys = MACHINE_KEYS_CODEC.load(body.keys)
            except ValueError as error:
                raise BadBody(("/keys", str(error))) from None
            return {key_of(machine): replace(machine, other_keys=keys)}

        await store_of(self._context).commit(add, call.intent)
        return Reply(status=204)


def _check_backup_key(text: str) -> None:
    try:
        seal(text, b"")
    except CryptoError:
        raise BadBody(("/backup_key", "is not a valid X25519 public key")) from None


def _membership(state: ConfigState) -> Membership:
    membership = membership_of(state)
    if membership is None:
        raise ApiError(
            404,
            "no_installation",
            "this installation was not created by `smartgw init`; to rotate its keys by hand, see "
            '"Rotate a key" in docs/operations/manual-setup.md',
        )
    return membership


def _reply(state: ConfigState) -> Reply:
    membership = _membership(state)
    rotations: list[dict[str, Any]] = [
        {
            "id": rotation.id,
            "key": rotation.key,
            "title": rotation.title,
            "phase": rotation.phase,
            "since": rfc3339(rotation.since) if rotation.since else None,
            "waiting_for": [] if rotation.phase == "done" else plan.obstacles(membership, rotation),
        }
        for rotation in membership.rotations
    ]
    return Reply({"rotations": rotations})
