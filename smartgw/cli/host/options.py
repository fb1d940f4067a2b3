"""What `smartgw host` has been asked to do, and the host that this results in."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from smartgw_hosts.deploy.checks import DEPLOY_TIMEOUT
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.sidecar.options import AppAddress
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.tasks import SHUTDOWN_TIMEOUT


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The command's options, under their names on the command line. See `arguments`.

    Attributes:
        source: "docker", "kubernetes" or "directory" for an agent.
        given: The name and text of each option with a value, so that a unit can repeat it.
        is_exposure_confirmed: Whether the user has agreed to publish a private app's address.
    """

    usage_error: Callable[[str], NoReturn]
    source: str | None = None
    given: tuple[tuple[str, str], ...] = ()

    # What to do
    check: bool = False
    install: bool = False
    uninstall: str | None = None
    deploy_timeout: float = DEPLOY_TIMEOUT
    skip_checks: bool = False
    skip_comparison: bool = False
    force: bool = False
    is_exposure_confirmed: bool = False
    json: bool = False

    # Credentials
    join: JoinToken | None = None
    join_file: Path | None = None
    id: str | None = None
    key: Path | None = None
    cluster: str | None = None
    token_file: Path | None = None
    context: str | None = None
    policy: str | None = None
    rejoin: bool = False

    # The connection to the gateways
    tunnel: Sequence[str] = ()
    pin: Sequence[PublicKey] = ()
    remote_pin: Sequence[PublicKey] = ()
    gateway: Sequence[str] = ()
    gateway_ca: Path | None = None
    insecure: bool = False
    listen: Address | None = None
    announce: str | None = None
    nats: Sequence[str] = ()
    nats_nkey: Path | None = None
    nats_ca: Path | None = None
    shutdown_timeout: float = SHUTDOWN_TIMEOUT

    # What the host says about itself
    app: Sequence[str] = ()
    app_version: str = ""
    region: str = ""
    weight: int = 100

    # The connection to the app
    to: AppAddress | None = None
    host_header: str | None = None
    upstream_key: Sequence[bytes] = ()
    upstream_ca: Path | None = None
    upstream_check: str | None = None
    upstream_check_timeout: float | None = None
    header_file: Sequence[tuple[bytes, Path]] = ()
    cache_salt: bool = True
    deployment: Sequence[tuple[str, str]] = ()
    raw: bool = False
    http2: bool = False

    # Agents
    ready_file: Path | None = None
    directory: Path | None = None
    allow_sleep: bool = False
    node: str | None = None
    namespace: Sequence[str] = ()
    tenant_namespace: Sequence[str] = ()
    kubeconfig: Path | None = None
    external_network: Sequence[str] = ()
    agents: str | None = None
    backends: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Tunnel:
    """How a host connects out to the gateways."""

    urls: Sequence[str]
    pins: Sequence[PublicKey]


@dataclass(frozen=True, slots=True, kw_only=True)
class Direct:
    """How gateways find a host and connect to it.

    Attributes:
        detects_address: Whether `announce` follows the machine's address.
    """

    cluster: str
    listen: Address
    announce: str
    detects_address: bool
    nats: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """A host whose options are complete and valid. An agent has no `provider`."""

    id: str
    key: Path
    connection: Tunnel | Direct
    provider: Provider | None
    options: Options

    @property
    def apps(self) -> Sequence[str]:
        return self.options.app

    @property
    def join(self) -> JoinToken | None:
        return self.options.join

    @property
    def address(self) -> AppAddress:
        """The address of the app, which an agent does not have."""
        assert self.provider is not None
        return self.provider.address
