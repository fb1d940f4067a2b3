"""The `[listen]` section of the settings."""

from typing import Annotated

from pydantic import (
    AfterValidator,
    Field,
    ValidationInfo,
    field_validator,
)

from smartgw.settings.values import (
    HostPort,
    Networks,
    PortRange,
    Section,
    expand_port_range,
    refuse,
    split_host_port,
    unique,
)

ANY_ADDRESS = {"0.0.0.0", "::"}
type Addresses = tuple[str, ...] | str | None


def _as_tuple(addresses: Addresses) -> tuple[str, ...]:
    return (addresses,) if isinstance(addresses, str) else addresses or ()


class ListenConfig(Section):
    """Addresses that the gateway listens on."""

    http: Annotated[tuple[HostPort, ...], AfterValidator(unique)] = Field(
        default=("0.0.0.0:8080",),
        min_length=1,
        description=(
            "Addresses for plain HTTP clients. Defaults to all IPv4 interfaces. Binding a port "
            "below 1024 requires privileges."
        ),
    )
    https: Annotated[tuple[HostPort, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["0.0.0.0:443"]],
        description=(
            "Addresses for HTTPS clients (HTTP/1.1 and HTTP/2). Requires a certificate from "
            "`[acme]` or `[certs]`."
        ),
    )
    peers: HostPort | None = Field(
        default=None,
        examples=["0.0.0.0:8443"],
        description=(
            "Address for TLS connections from gateways in other clusters, listed in the cluster "
            "directory as an `https://` URL. The certificate is derived from the cluster key. "
            "Gateways listed with an `http://` URL are reached unencrypted on `listen.http`."
        ),
    )
    edge: Annotated[tuple[HostPort, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["10.0.0.2:8081"]],
        description=(
            "Addresses for your own edge proxy, which identifies each request's tenant and app "
            "in the `X-Tenant-ID` and `X-Gateway-ID` headers."
        ),
    )
    edge_networks: Networks = Field(
        default=(),
        examples=[["10.0.0.0/24"]],
        description="Networks that are allowed to connect to `listen.edge`.",
    )
    private: Annotated[tuple[HostPort, ...], AfterValidator(unique)] = Field(
        default=(),
        examples=[["10.0.0.2:8082"]],
        description=(
            "Plain HTTP addresses for callers inside the platform. They serve internal apps and "
            "require no API key or token, so expose them only to a private network."
        ),
    )
    internal: HostPort = Field(
        default="127.0.0.1:9080",
        validate_default=True,
        description=(
            "Address for health checks, metrics and the control API. It reveals every host, so "
            "expose it only to a private network."
        ),
    )
    pool: PortRange | None = Field(
        default=None,
        examples=["0.0.0.0:10000-10031"],
        description=(
            "A range of up to 200 spare ports, which `smartgw gateways listeners` assigns to named "
            "listeners without a restart. Use the same range on all gateways of a cluster."
        ),
    )
    proxy_protocol: bool = Field(
        default=False,
        description=(
            "Require a PROXY protocol header (version 1 or 2) with the client address on every "
            "connection. When enabled, only `proxy.trusted_proxies` and tunnel hosts can connect."
        ),
    )

    @property
    def pool_addresses(self) -> tuple[str, ...]:
        """The `host:port` of each port in `pool`."""
        return () if self.pool is None else expand_port_range(self.pool)

    @field_validator("private")
    @classmethod
    def _check_private_addresses(cls, addresses: tuple[str, ...]) -> tuple[str, ...]:
        for address in addresses:
            host, port = split_host_port(address)
            if not host.strip("0.:"):  # any spelling of 0.0.0.0 or ::
                refuse(
                    f"{address} would let every network call all apps without a credential",
                    f'use the address of a private interface, such as "10.0.0.2:{port}"',
                )
        return addresses

    @field_validator("https", "peers", "edge", "private", "internal", "pool")
    @classmethod
    def _check_address_conflicts(cls, value: Addresses, info: ValidationInfo) -> Addresses:
        suggested_ports = {"https": "443", "peers": "8443", "edge": "8081", "private": "8082"}
        suggested_port = suggested_ports.get(info.field_name or "", "9080")
        addresses = _as_tuple(value)
        if info.field_name == "pool" and addresses:
            addresses = expand_port_range(addresses[0])
            suggested_port = "10000-10031"
        for address in addresses:
            host, port = split_host_port(address)
            for name in ("http", "https", "peers", "edge", "private", "internal"):
                for other in _as_tuple(info.data.get(name)):
                    other_host, other_port = split_host_port(other)
                    if port == other_port != 0 and (
                        host == other_host or {host, other_host} & ANY_ADDRESS
                    ):
                        refuse(
                            f"{address} is already used by listen.{name}",
                            f"use another port, such as {suggested_port}",
                        )
        return value
