"""The API that `smartgw join` calls on a gateway of the installation.

The caller is not a member yet, so a gateway token in the body authenticates it. It connects to the
peer listener, on which this gateway proves that it holds the cluster key.
"""

import asyncio
import hmac
import time
from dataclasses import replace
from math import ceil
from typing import Any, Final, Literal, NamedTuple

from pydantic import Field

from smartgw.base.client_ip import client_ip_key
from smartgw.base.os import disk
from smartgw.control.api.anonymous import leave_anonymous_allowance
from smartgw.control.api.models import Id, Model
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.quotas import CLIENT
from smartgw.control.api.resources import store_of
from smartgw.control.api.responses import ApiError, BadBody, not_stored, rate_limited
from smartgw.control.context import Context
from smartgw.features.gateways import changes
from smartgw.features.gateways.lifecycle import Placement, current_membership
from smartgw.features.gateways.local import peer_check
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.peer_check import PeerAnswer, PeerQuery
from smartgw.features.gateways.locked_out import with_locked_out
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.ownership import choice_required, forecast_moves
from smartgw.features.gateways.records import (
    CLUSTERS,
    MACHINE_CODEC,
    MACHINES,
    Cluster,
    Machine,
    MachineState,
)
from smartgw.features.gateways.rotation.plan import check_not_switching
from smartgw.features.gateways.sealing import seal
from smartgw.features.gateways.service import membership_of
from smartgw.features.hosts.records import token_key
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.tunnels.anonymous_limit import HandshakeLimiter
from smartgw.settings.keys import key_files
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, StateUnavailable
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.identity import PublicKey

MAX_FAILURES: Final = 10
"""How many invalid tokens an address may send before it is blocked for a minute."""
_PROBE_TIMEOUT: Final = 4.0
_REFUSED: Final = (
    ResponseSpec(403, "The token is invalid or has been revoked."),
    ResponseSpec(409, "The machine cannot join. The message suggests a fix."),
    ResponseSpec(429, "This address has sent too many invalid tokens."),
)


class _RestoredKey(NamedTuple):
    public_key: str
    seed_file: bytes


class JoinRequest(Model):
    """A machine's request to join."""

    token: str = Field(max_length=200, examples=["gateway-4f1c9a0b2d3e.c2VjcmV0"])
    version: str = Field(max_length=100, examples=["3.0.0"])
    time: float = Field(allow_inf_nan=False, examples=[1.8e9], description="The machine's clock.")
    machine: dict[str, Any] = Field(
        examples=[{}], description="The machine's record. Its format depends on the version."
    )
    placement: Placement = None


class JoinCheckRequest(JoinRequest):
    """A machine's request to check whether it can join."""

    probe: str | None = Field(
        pattern="^[0-9a-f]{32}$",
        examples=["0" * 32],
        description=(
            "What the machine sends to anyone who connects to its ports during the check, or null "
            "if its former servers still use them."
        ),
    )


class JoinCommitRequest(JoinRequest):
    """A machine's request to be admitted."""

    cluster_key: str | None = Field(
        default=None,
        max_length=100,
        description="The cluster's public key, when creating a cluster.",
    )


class Joined(Model):
    """The result of a join or a pre-join check."""

    membership: dict[str, Any] = Field(examples=[{}], description="As in `/api/v3/membership`.")
    cluster: Id = Field(examples=["eu-1"], description="The cluster of the responding gateway.")
    secrets: dict[str, str] = Field(
        examples=[{}], description="The shared key files, encrypted to the machine's key."
    )


class JoinStatusRequest(Model):
    """Identifies a machine. Only the machine and the installation's admins know its key."""

    id: Id = Field(examples=["gw-2"])
    key: str = Field(max_length=100, examples=["a2V5"], description="The machine's `keys.box`.")


class JoinStatus(Model):
    """The state of a machine."""

    state: MachineState | Literal["absent"] = Field(examples=["active"])
    local: bool = Field(default=False, description="Whether this gateway runs on that machine.")


class Echo(Model):
    """A message that is too large for one packet."""

    padding: str = Field(max_length=16_384, pattern="^x*$", examples=["xxxx"])


class JoinApi(Endpoints, tag="gateways"):
    """Admits machines."""

    def __init__(self, context: Context, directory: MachineDirectory | None) -> None:
        self._context = context
        self._directory = directory
        self._answering = asyncio.Lock()
        self._guesses = HandshakeLimiter(handshakes=0, failures=MAX_FAILURES)

    @endpoint(
        "POST",
        "/api/v3/join/check",
        ResponseSpec(200, "The machine can join.", Joined),
        *_REFUSED,
        access=Access.OPEN,
        documented=False,
    )
    async def check_join(self, call: ApiRequest, body: JoinCheckRequest) -> Reply:
        """Check whether a machine can join.

        Runs all pre-join checks and connects back to the machine's ports, but changes nothing.
        """
        machine = await self._validate(call, body)
        membership = current_membership(store_of(self._context).state)
        if body.probe is not None and not _is_admitted(membership, machine):
            await self._check_reachable(machine, body.probe)
        return self._reply(membership, {})

    @endpoint(
        "POST",
        "/api/v3/join",
        ResponseSpec(200, "The machine is now joining.", Joined),
        *_REFUSED,
        access=Access.OPEN,
        documented=False,
    )
    async def join(self, call: ApiRequest, body: JoinCommitRequest) -> Reply:
        """Add a machine to the installation.

        Consumes one use of the token, and returns the shared secrets. Repeating the request with
        the same keys does not consume another.
        """
        machine = await self._validate(call, body)
        store = store_of(self._context)
        restored = await asyncio.to_thread(self._restored_key, machine.cluster)
        key = restored.public_key if restored else body.cluster_key

        def plan(state: ConfigState) -> StateChange:
            token = _find_token(state, body.token)
            membership = current_membership(state)
            if token is None:
                raise _invalid_token()
            if not _check(token, membership, machine):
                return {}
            change: dict[str, object] = {
                token_key(token.token_id): changes.with_machine(token, machine),
                MACHINES.key(machine): machine,
            }
            if membership.cluster(machine.cluster) is None:
                cluster = _new_cluster(machine.cluster, key, body)
                if restored is None:  # hosts may remain from an earlier cluster with this name
                    cluster = with_locked_out(state, cluster)
                change[CLUSTERS.key(cluster)] = cluster
            elif machine.cluster != self._context.settings.cluster:
                message = f'Cluster "{machine.cluster}" was just created. Run the command again.'
                raise ChangeRefused("wrong_cluster", message)
            return change

        if not _is_admitted(current_membership(store.state), machine):
            await store.commit(plan, call.intent)
        membership = current_membership(store.state)
        machine = membership.machine(machine.id) or machine
        fields = {
            "machine": machine.id,
            "cluster": machine.cluster,
            "address": machine.address,
            "token_id": body.token.partition(".")[0],
            "client": call.request[CLIENT],
        }
        self._context.audit.event("machine.join", fields)
        secrets = await asyncio.to_thread(self._sealed_secrets, machine)
        cluster = membership.cluster(machine.cluster)
        if restored and cluster and restored.public_key in cluster.keys:
            secrets["cluster"] = seal(machine.keys.box, restored.seed_file)
        return self._reply(membership, secrets)

    @endpoint(
        "POST",
        "/api/v3/join/status",
        JoinStatus,
        ResponseSpec(404, "The installation was not created with `smartgw init`."),
        access=Access.OPEN,
        documented=False,
    )
    async def read_join_status(self, call: ApiRequest, body: JoinStatusRequest) -> Reply:
        """Get the state of a machine that is joining or leaving.

        Used by machines that cannot read the shared state. The state is `absent` unless
        both the ID and the key match.
        """
        store = store_of(self._context)
        if not store.live:
            raise not_stored(StateUnavailable("the shared state is unavailable"))
        machine = current_membership(store.state).machine(body.id)
        if machine is None or not hmac.compare_digest(machine.keys.box.encode(), body.key.encode()):
            return Reply(JoinStatus(state="absent"))
        local = machine.id == self._context.settings.gateway
        return Reply(JoinStatus(state=machine.state, local=local))

    @endpoint("POST", "/api/v3/join/echo", Echo, access=Access.OPEN, documented=False)
    async def echo_padding(self, call: ApiRequest, body: Echo) -> Reply:
        """Return the request's body.

        Used by a joining machine to check that large packets arrive in both directions.
        """
        return Reply(body)

    @endpoint(
        "POST",
        peer_check.PATH,
        PeerAnswer,
        ResponseSpec(404, "The installation was not created with `smartgw init`."),
        access=Access.OPEN,
        documented=False,
    )
    async def check_peer(self, call: ApiRequest, body: PeerQuery) -> Reply:
        """Check whether a machine was removed, or has an outdated or copied disk.

        Used by machines that are starting or have lost contact with another machine. It works
        even while the shared state is unavailable.
        """
        if self._directory is None or (membership := self._saved_membership()) is None:
            raise ApiError(404, "no_installation", "no supervisor runs this gateway")
        async with self._answering:  # anyone may call this, so it gets only one thread
            return Reply(await disk.run(peer_check.answer, self._directory, membership, body))

    def _saved_membership(self) -> Membership | None:
        """Return the gateway's membership, or the supervisor's while it has no shared state."""
        saved = membership_of(self._context.state)
        if saved is None and self._directory is not None:
            _, saved = self._directory.load() or ("", None)
        return saved

    async def _validate(self, call: ApiRequest, body: JoinRequest) -> Machine:
        """Authenticate a request, run the checks of a join, and return the machine's record."""
        now = time.time()
        state = store_of(self._context).state
        token = self._authenticate(call, state, body.token)
        changes.check_compatible(
            version=body.version,
            own_version=self._context.heartbeat.version.partition("+")[0],  # any commit may join
            clock=body.time,
            now=now,
        )
        machine = _read_machine(body, self._context.settings.cluster, now)
        membership = current_membership(state)
        if _check(token, membership, machine) and body.placement is None:
            before = changes.serving_clusters(membership)
            moving = await forecast_moves(state, before, before | {machine.cluster})
            if moving:
                raise choice_required(moving)
        return machine

    def _authenticate(self, call: ApiRequest, state: ConfigState, text: str) -> EnrollmentToken:
        caller = client_ip_key(call.request[CLIENT])
        now = time.monotonic()
        if wait := ceil(self._guesses.wait(caller, now, known=False)):
            raise rate_limited(
                f"Too many invalid tokens came from this address. Try again in {wait} s.", wait
            )
        token = _find_token(state, text)
        self._guesses.record_result(caller, now, succeeded=token is not None)
        if token is None:
            raise _invalid_token()
        leave_anonymous_allowance(call.request)
        return token

    async def _check_reachable(self, machine: Machine, probe: str) -> None:
        cluster = self._context.settings.cluster
        address = machine.address_from(cluster)
        ports = changes.machine_ports(machine, cluster)
        answers = await asyncio.gather(*(_greets(address, port, probe) for port in ports))
        if closed := [str(port) for port, ok in zip(ports, answers, strict=True) if not ok]:
            raise ChangeRefused(
                "machine_unreachable",
                f'The gateway "{self._context.settings.gateway}" cannot connect back to this '
                f"machine at {address} (TCP {', '.join(closed)}). Open the ports in the "
                "firewall, or pass the address at which other gateways reach it with --address.",
            )

    def _restored_key(self, cluster_id: str) -> _RestoredKey | None:
        """Return the former key of a cluster, if `init --restore` has left it on this machine."""
        if self._directory is None:
            return None
        path = self._directory.restored_cluster_key(cluster_id)
        if not path.exists():
            return None
        return _RestoredKey(keyfile.load(path).public_key.text, path.read_bytes())

    def _sealed_secrets(self, machine: Machine) -> dict[str, str]:
        settings = self._context.settings
        files = {"encryption": key_files(settings)[0]}
        if machine.cluster == settings.cluster and settings.identity.seed_file is not None:
            files["cluster"] = settings.identity.seed_file
        return {name: seal(machine.keys.box, path.read_bytes()) for name, path in files.items()}

    def _reply(self, membership: Membership, secrets: dict[str, str]) -> Reply:
        cluster = self._context.settings.cluster
        return Reply(Joined(membership=membership.to_json(), cluster=cluster, secrets=secrets))


def _find_token(state: ConfigState, text: str) -> EnrollmentToken | None:
    token_id, _, secret = text.partition(".")
    token = state.get(token_key(token_id), EnrollmentToken)
    matches = token is not None and token.role == "gateway" and token.matches(secret)
    return token if matches else None


def _invalid_token() -> ApiError:
    message = (
        "The token is invalid or has been revoked. Create a new token on a gateway with: "
        "smartgw invite gateway"
    )
    return ApiError(403, "invalid_token", message)


def _read_machine(body: JoinRequest, own_cluster: str, now: float) -> Machine:
    """Return the record to store. A machine that names no cluster joins this gateway's."""
    document = {**body.machine, "cluster": body.machine.get("cluster") or own_cluster}
    try:
        machine = MACHINE_CODEC.load(document)
        changes.check_record(machine)
    except ValueError as error:
        raise BadBody(("/machine", str(error))) from None
    return replace(
        machine, state="joining", joined_at=now, progress=(), ready=False, other_keys=None
    )


def _is_admitted(membership: Membership, machine: Machine) -> bool:
    """Return whether an earlier attempt has already stored this machine's record."""
    stored = membership.machine(machine.id)
    return stored is not None and stored.keys == machine.keys and stored in membership.staying


def _check(token: EnrollmentToken, membership: Membership, machine: Machine) -> bool:
    """Return True if the machine can be admitted, and False if it already was."""
    changes.check_token(token, machine, time.time())
    if _is_admitted(membership, machine):
        return False
    changes.check_vacancy(membership, machine.id, machine.external_address, machine.ports)
    check_not_switching(membership)
    return True


def _new_cluster(cluster_id: str, key_text: str | None, body: JoinCommitRequest) -> Cluster:
    try:
        key = PublicKey.parse(key_text or "")
    except ValueError:
        raise BadBody(("/cluster_key", "a new cluster needs a public key")) from None
    return Cluster(id=cluster_id, keys=(key.text,), rebalance=body.placement == "rebalance")


async def _greets(address: str, port: int, greeting: str) -> bool:
    """Return whether the joining machine, rather than some other server, answers at a port."""
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT):
            reader, writer = await asyncio.open_connection(address, port)
            try:
                return await reader.readexactly(len(greeting)) == greeting.encode()
            finally:
                writer.close()
    except OSError, EOFError:
        return False
