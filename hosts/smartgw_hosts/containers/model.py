"""What a source, such as Docker, Kubernetes or a directory, tells the container agent."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from smartgw_hosts.tunnel.inventory import NO_TIMES, AppTimes


@dataclass(frozen=True, slots=True)
class BackendTls:
    """How the agent connects to a container with TLS. By default, it accepts any certificate.

    Attributes:
        server_name: the name to request with SNI, or empty for none.
        verify: whether the certificate must be trusted and valid for `server_name`.
        ca: the trusted CAs in PEM, or empty for the system's.
        alt_names: pairs of `DNS` or `URI` and a name. If there are any, the certificate must have
            one of these names instead of `server_name`.
    """

    server_name: str = ""
    verify: bool = False
    ca: str = ""
    alt_names: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Container:
    """A container, pod or process that serves an app.

    Attributes:
        name: any text that is stable and unique within one agent. The host id is derived from it.
        address: the host and port at which the agent connects to the container.
        source: what carries the labels, for messages: "container shop-1" or "Service prod/api".
        http2: whether the container speaks HTTP/2, which gRPC requires.
        tls: how to connect with TLS, or None for plaintext.
        health_path: a path that the agent checks. Without it, the agent only tries to connect.
        host_header: replaces the Host header of requests to the container.
        hostnames: additional hostnames for the app.
        deployment: the model deployment whose calls the container receives, or empty.
        policy: the named policy that must guard the container, or empty.
        path: the only path prefix that the container serves, or empty.
        strip_path: whether gateways remove that prefix from requests.
        starting: whether the container only reserves its path or its app, and gets no requests yet.
        created: Unix milliseconds, or 0 if unknown. The newest container chooses the policy.
        socket: a Unix socket that replaces `address`, or empty.
        engine_id: the id by which the agent may stop and start the container, or empty.
        asleep: whether such a container is stopped or stopping. It then has no `address`.
    """

    name: str
    app: str
    address: tuple[str, int]
    source: str
    version: str = ""
    weight: int = 100
    region: str = ""
    http2: bool = False
    tls: BackendTls | None = None
    health_path: str | None = None
    host_header: str | None = None
    hostnames: tuple[str, ...] = ()
    deployment: str = ""
    policy: str = ""
    path: str = ""
    strip_path: bool = False
    starting: bool = False
    created: int = 0
    times: AppTimes = NO_TIMES
    socket: str = ""
    engine_id: str = ""
    asleep: bool = False


@dataclass(frozen=True, slots=True)
class Labels:
    """The labels for one port and path. `Container` describes most of the attributes.

    Attributes:
        port: a number, a Kubernetes port name, or None if the source must choose.
        network: the Docker network on which to reach the container, or None.
        http2: None if the label is absent, so that the source can apply its own default.
        group: the NAME in `smartgw.NAME.port`, or empty.
    """

    app: str
    port: int | str | None = None
    network: str | None = None
    version: str = ""
    weight: int = 100
    http2: bool | None = None
    tls: BackendTls | None = None
    health_path: str | None = None
    host_header: str | None = None
    hostnames: tuple[str, ...] = ()
    deployment: str = ""
    policy: str = ""
    path: str = ""
    strip_path: bool = False
    group: str = ""
    sleep_after: int = 0
    expire_after: int = 0
    expires_at: int = 0

    @property
    def suffix(self) -> str:
        """Distinguishes the names of the hosts that one container or pod provides."""
        return (self.group and f"/{self.group}") + (self.path and f":{self.path}")

    def container(
        self,
        *,
        name: str,
        address: tuple[str, int],
        source: str,
        region: str = "",
        starting: bool = False,
        created: int = 0,
        engine_id: str = "",
        asleep: bool = False,
    ) -> Container:
        """Return the container that these labels describe at `address`."""
        return Container(
            name=name,
            app=self.app,
            address=address,
            source=source,
            version=self.version,
            weight=self.weight,
            region=region,
            http2=bool(self.http2),
            tls=self.tls,
            health_path=self.health_path,
            host_header=self.host_header,
            hostnames=self.hostnames,
            deployment=self.deployment,
            policy=self.policy,
            path=self.path,
            strip_path=self.strip_path,
            starting=starting,
            created=created,
            times=AppTimes(self.sleep_after, self.expire_after, self.expires_at),
            engine_id=engine_id,
            asleep=asleep,
        )


@dataclass(frozen=True, slots=True)
class LabelProblem:
    """Why a labeled container or Service is not served, or not served as its labels ask.

    Attributes:
        source: what carries the labels, as in `Container.source`.
        message: what is wrong and how to fix it.
    """

    source: str
    message: str

    def __str__(self) -> str:
        return f"{self.source}: {self.message}"


@dataclass(frozen=True, slots=True)
class Inventory:
    """Everything that a source currently sees. Limits drop the last containers first."""

    containers: Sequence[Container] = ()
    problems: Sequence[LabelProblem] = ()


class Source(Protocol):
    """Finds labeled containers."""

    async def run(self, publish: Callable[[Inventory], None]) -> None:
        """List, watch and list again until canceled, publishing the whole set each time.

        While the daemon or API server is down, the source logs the failure, retries and publishes
        nothing, so the agent keeps serving what it knew. An exception stops the agent.
        """

    def rejected(self, problems: Sequence[LabelProblem]) -> None:
        """Receive all problems that the agent and the gateways currently see, when they change.

        An example is an app or hostname that the agent's token does not allow. The source's own
        problems are not included.
        """
