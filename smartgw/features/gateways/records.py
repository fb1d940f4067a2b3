"""The records that describe an installation and its machines.

They are the desired state. Each machine's supervisor reads them, updates its own files and
processes, and reports its progress in its own record. They contain no plaintext secrets.
"""

from dataclasses import astuple, dataclass, replace
from typing import Annotated, Final, Literal

from pydantic import Field

from smartgw.base.codec import OPTIONAL, Codec, UnixSeconds, sorted_pairs
from smartgw.control.api.models import Id
from smartgw.features.hosts.records import token_key, unfilled_tokens
from smartgw.state.config_state import ConfigState, LinkedKind, StateChange
from smartgw.state.interface import for_any_intent
from smartgw.state.kinds import Kind, SecretMapper
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.tunnel.key_chain import KeyLink

NO_DOMAIN: Final = "smartgw.localhost"
"""The Helm chart's placeholder for a domain, which needs neither DNS records nor a public CA."""
INSTALLATION_KEY: Final = "installation.settings"

MachineState = Literal["joining", "active", "leaving", "removed"]
"""Where a machine is in its life. Only one machine joins or leaves at a time.

- `joining`: trusted, and being added to NATS. It is not yet listed in the cluster directory.
- `active`: a full member.
- `leaving`: drained and no longer listed, but trusted and running until its data has moved.
- `removed`: presumed dead and no longer trusted. The other machines drop it without its help.

The record of a machine that is leaving or removed is deleted once NATS no longer depends on it.
"""
_Port = Annotated[int, Field(ge=1, le=65_535)]


@dataclass(frozen=True, slots=True, kw_only=True)
class FormerMachine:
    """A former member's peer listener, and the receipt that stops it if an old disk starts."""

    address: str
    port: _Port
    receipt: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Installation:
    """The identity of an installation, and what a joining machine needs to set itself up.

    Attributes:
        id: A random ID that tells installations apart.
        domain: The domain that `smartgw init` was given, which names the installation. In a
            `Membership`, it is that domain's successor if the settings have replaced it.
        host_networks: Networks for `host_networks` in addition to the private ones.
        backup_key: The public half of the backup key, in base64.
        backup_signer: The seed of the key that signs backups, under the encryption key.
        nats_account: The public key of the NATS account that holds the shared state.
        nats_system_account: The public key of the NATS system account.
        revoked_users: The NATS users of the most recently revoked hosts, oldest first.
        revocation_count: How many NATS users have ever been revoked.
        former_machines: The machines whose records were deleted most recently, oldest first.
    """

    id: Id
    domain: str
    host_networks: tuple[str, ...] = ()
    backup_key: str | None = None
    backup_signer: Annotated[str | None, OPTIONAL] = None
    nats_account: str
    nats_system_account: str
    revoked_users: Annotated[tuple[str, ...], OPTIONAL] = ()
    revocation_count: Annotated[int, OPTIONAL] = 0
    former_machines: Annotated[
        tuple[Annotated[FormerMachine, Codec(FormerMachine)], ...], OPTIONAL
    ] = ()

    @property
    def api_hostname(self) -> str:
        """The hostname of the public API, which the wildcard DNS record covers."""
        return f"api.{self.domain}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """A cluster of the installation. It exists from its first machine's join until its last leaves.

    Attributes:
        keys: The cluster's public key, or two during a rotation.
        rebalance: Whether the cluster took over apps when it was added, instead of pinning them.
        locked_out: The IDs of the invited hosts that have not received the cluster's current key.
    """

    id: Id
    keys: tuple[str, ...]
    rebalance: Annotated[bool, OPTIONAL] = False
    locked_out: Annotated[tuple[str, ...], OPTIONAL] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Ports:
    """The ports that a machine listens on.

    `internal` is bound to loopback only, and `dns` is None while the DNS server is off.
    """

    http: _Port = 80
    https: _Port = 443
    peers: _Port = 8443
    nats: _Port = 4222
    nats_routes: _Port = 6222
    redis: _Port = 6380
    internal: _Port = 9080
    dns: Annotated[_Port | None, OPTIONAL] = None

    @property
    def numbers(self) -> set[int]:
        """The ports that are in use."""
        return {port for port in astuple(self) if port is not None}


CHANGEABLE_PORTS: Final = ("http", "https", "dns")
"""The ports that can change after setup. Machines and hosts learn of a change through the rest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineKeys:
    """The public halves of the keys that a machine generates for itself.

    Other machines trust these keys for as long as the machine's record lists them.

    Attributes:
        ca: The PEM certificate of the CA that signs the machine's internal TLS certificate.
        tls_pin: The SHA-256 hash of that certificate's public key, which survives renewals.
        box: The base64 X25519 key to which shared secrets are encrypted for this machine.
        signing: The Ed25519 key with which the machine confirms the removal of another.
        nats_gateway: The NATS account signing key for the machine's own gateway.
        nats_hosts: The scoped NATS account signing key for the hosts' credentials.
        nats_admin: The NATS account signing key for the machine's supervisor.
        nats_system: The signing key for the NATS system account.
    """

    ca: str
    tls_pin: str
    box: str
    signing: str
    nats_gateway: str
    nats_hosts: str
    nats_admin: str
    nats_system: str


_PORTS: Final = Codec(Ports)
MACHINE_KEYS_CODEC: Final = Codec(MachineKeys)


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """A machine that runs a gateway, a NATS server and Valkey.

    Attributes:
        id: The ID of the machine, its gateway and its NATS server.
        address: The IP address or DNS name at which other machines reach it.
        load_balancer: The address at which other clusters reach it instead, or empty.
        public_address: The IP address at which clients reach it, or else the same as `address`.
        public_ipv6: The IPv6 address at which clients also reach it, or empty.
        other_keys: While `keys` are rotated, first their successors and then their predecessors.
        joined_at: When it joined, in Unix seconds.
        version: The installed version of Smart Gateway.
        ready: Whether its gateway has been ready since it began to join.
        progress: What each step of its supervisor last reported, by step name.
    """

    id: Id
    cluster: Id
    address: str
    load_balancer: Annotated[str, OPTIONAL] = ""
    public_address: str
    public_ipv6: Annotated[str, OPTIONAL] = ""
    ports: Annotated[Ports, _PORTS]
    keys: Annotated[MachineKeys, MACHINE_KEYS_CODEC]
    other_keys: Annotated[Annotated[MachineKeys, MACHINE_KEYS_CODEC] | None, OPTIONAL] = None
    state: MachineState
    joined_at: UnixSeconds
    version: str
    ready: Annotated[bool, OPTIONAL] = False
    progress: Annotated[tuple[tuple[str, str], ...], sorted_pairs(dict[str, str]), OPTIONAL] = ()

    @property
    def public_addresses(self) -> tuple[str, ...]:
        """The addresses at which clients and hosts reach the machine."""
        if self.public_ipv6 in ("", self.public_address):
            return (self.public_address,)
        return self.public_address, self.public_ipv6

    @property
    def external_address(self) -> str:
        """The address at which the machines of other clusters reach this machine."""
        return self.load_balancer or self.address

    def address_from(self, cluster: str) -> str:
        """Return the address at which the machines of a cluster reach this machine."""
        return self.address if cluster == self.cluster else self.external_address

    def host_url(self, address: str) -> str:
        """Return the URL that hosts dial, given one of the machine's addresses."""
        return f"https://{format_authority(address, self.ports.https)}"

    @property
    def trusted_keys(self) -> tuple[MachineKeys, ...]:
        """The keys that other machines accept from this one."""
        return (self.keys,) if self.other_keys is None else (self.keys, self.other_keys)


RotatedKey = Literal["machine-keys", "cluster-key", "encryption-key"]
RotationPhase = Literal["requested", "add", "switch", "drop", "done"]
"""In `add` the machines accept the new key, in `switch` they start to use it, and in `drop` they
stop accepting the old key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rotation:
    """The latest rotation of a key.

    Attributes:
        cluster: The cluster whose key is rotated, if `key` is `cluster-key`.
        number: Counts the attempts, so that a machine's earlier reports are not mistaken for new.
        since: When the phase began in Unix seconds, or 0 before the rotation has started.
        new_key: The public half of a new shared key.
        sealed: The new shared key's file, encrypted to the `MachineKeys.box` of each holder.
        forced: Whether to continue although some hosts have not stored the new cluster key.
        repeat: Whether to start over afterward, because a removed machine has the new key.
        urgent: Whether a removed machine has the old key, so that less may delay the switch.
    """

    key: RotatedKey
    cluster: Id | None = None
    number: int = 0
    phase: RotationPhase = "requested"
    since: UnixSeconds = 0.0
    new_key: str = ""
    sealed: Annotated[tuple[tuple[str, str], ...], sorted_pairs(dict[str, str])] = ()
    forced: bool = False
    repeat: bool = False
    urgent: Annotated[bool, OPTIONAL] = False

    @property
    def id(self) -> str:
        return self.key if self.cluster is None else f"{self.key}-{self.cluster}"

    @property
    def title(self) -> str:
        name = self.key.replace("-", " ")
        return name if self.cluster is None else f"{name} of {self.cluster}"

    @property
    def new_key_id(self) -> str:
        return PublicKey.parse(self.new_key).key_id

    @property
    def switching(self) -> bool:
        """Whether machines may already use the new key, so that the rotation can only go on."""
        return self.phase in ("switch", "drop")


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyChain:
    """The signatures of a cluster's earlier keys on their successors, oldest first."""

    cluster: Id
    links: tuple[Annotated[KeyLink, Codec(KeyLink)], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NatsUser:
    """The public NKey for which a host receives NATS credentials."""

    key: str
    cluster: Id
    host_id: Id
    host_key: str


INSTALLATION_CODEC: Final = Codec(Installation)
CLUSTER_CODEC: Final = Codec(Cluster)
MACHINE_CODEC: Final = Codec(Machine)
ROTATION_CODEC: Final = Codec(Rotation)


def signer_name(public: str) -> str:
    # Including the public half means that only a holder of the encryption key can replace it.
    return f"backup signer {public}"


def _map_signer(installation: Installation, mapper: SecretMapper) -> Installation:
    if installation.backup_key is None or installation.backup_signer is None:
        return installation
    sealed = mapper(signer_name(installation.backup_key), installation.backup_signer)
    return replace(installation, backup_signer=sealed)


def is_key_replaced(before: Cluster, after: object) -> bool:
    """Return whether a cluster's later record is missing, or has a key that `before` lacks."""
    return not isinstance(after, Cluster) or not set(after.keys).issubset(before.keys)


def _revoke_invitations(state: ConfigState, change: StateChange) -> StateChange:
    """Return the change that ends the open join tokens of clusters whose key a change replaces.

    This happens as soon as the new key is listed, because all later tokens contain it.
    """
    clusters = {
        before.id
        for key, after in change.items()
        if isinstance(before := state.record(key), Cluster) and is_key_replaced(before, after)
    }
    if not clusters:
        return {}
    return {
        token_key(token.token_id): remainder
        for token in unfilled_tokens(state)
        if token.cluster in clusters and (remainder := token.after_key_change()) != token
    }


INSTALLATIONS: Final = Kind(
    prefix="installation",
    model=Installation,
    key=lambda _: INSTALLATION_KEY,
    map_secrets=_map_signer,
    history="none",
    versioned=False,
    is_restored=lambda _: False,
)
CLUSTERS: Final = LinkedKind(
    prefix="clusters",
    model=Cluster,
    key=lambda cluster: f"clusters.{cluster.id}",
    implied=for_any_intent(_revoke_invitations),
    listed=lambda _: True,
    history="none",
    versioned=False,
    is_restored=lambda _: False,
)
MACHINES: Final = Kind(
    prefix="machines",
    model=Machine,
    key=lambda machine: f"machines.{machine.id}",
    listed=lambda _: True,
    history="none",
    versioned=False,
    is_restored=lambda _: False,
)
ROTATIONS: Final = Kind(
    prefix="rotations",
    model=Rotation,
    key=lambda rotation: f"rotations.{rotation.id}",
    listed=lambda _: True,
    is_restored=lambda _: False,
    is_exclusive=lambda *_: True,  # a phase must not begin while a machine is being admitted
    history="none",
    versioned=False,
)
KEY_CHAINS: Final = Kind(
    prefix="key-chains",
    model=KeyChain,
    key=lambda chain: f"key-chains.{chain.cluster}",
    is_restored=lambda _: False,
    history="none",
    versioned=False,
)
NATS_USERS: Final = Kind(
    prefix="nats-users",
    model=NatsUser,
    key=lambda user: f"nats-users.{user.key}",
    listed=lambda _: True,
    is_restored=lambda _: False,
    history="none",
    versioned=False,
)
KINDS: Final = (INSTALLATIONS, CLUSTERS, MACHINES, ROTATIONS, KEY_CHAINS, NATS_USERS)


def key_chain_of(state: ConfigState, cluster: str) -> KeyChain:
    """Return a cluster's key chain, which is empty until its first rotation."""
    empty = KeyChain(cluster=cluster)
    stored = state.record(KEY_CHAINS.key(empty))
    return stored if isinstance(stored, KeyChain) else empty
