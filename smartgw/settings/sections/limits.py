"""The `[limits]` section of the settings."""

from pydantic import (
    Field,
    ValidationInfo,
    field_validator,
)

from smartgw.settings.values import (
    Count,
    PerMachine,
    Section,
    refuse,
)


class LimitsConfig(Section):
    """Limits on clients and requests."""

    header_bytes: Count = Field(
        default=32_768,
        description=(
            "Maximum combined size of the request line and headers. A higher value allows larger "
            "cookies, but each connection may use this much memory."
        ),
    )
    headers: Count = Field(
        default=100,
        description="Maximum number of headers in a request.",
    )
    header_line_bytes: Count = Field(
        default=16_384,
        validate_default=True,
        description=(
            "Maximum size of a single header, up to `header_bytes`. Many apps have their own "
            "limit of 8 KiB."
        ),
    )
    uri_bytes: Count = Field(
        default=8192,
        validate_default=True,
        description="Maximum size of the request URI, up to `header_bytes`.",
    )
    connections_per_address: Count = Field(
        default=1000,
        description="Maximum number of connections from one client address. Many people may share "
        "one address behind NAT.",
    )
    connections: PerMachine[Count] = Field(
        default=50_000,
        description=(
            "Maximum number of client connections, lowered automatically to fit the file "
            "descriptor limit and the memory limit. Each connection needs two descriptors and may "
            "use `limits.header_bytes` of memory. One address can use at most half of the capacity "
            "that other clients leave unused."
        ),
    )
    requests: PerMachine[Count] = Field(
        default=20_000,
        description=(
            "Maximum number of concurrent requests; additional requests get a 503. One app can "
            "use at most half of the capacity that other apps leave unused, so a slow app cannot "
            "starve them."
        ),
    )
    buffered_body_bytes: PerMachine[Count] = Field(
        default=268_435_456,
        description=(
            "Maximum total size of the model request bodies that a process buffers before "
            "forwarding them; additional requests get a 503. One client can use at most half of "
            "the space that other clients leave unused. Lowered automatically to half of the "
            "process's memory limit."
        ),
    )
    memory_mib: PerMachine[Count | None] = Field(
        default=None,
        description=(
            "Memory limit in MiB, divided between the gateway's processes. Above 80% of the limit, "
            "the client with the most connections loses some. If that is not enough, new "
            "connections get a 503 above 90%, and all new requests above 95%. "
            "By default, it is derived from the container's limit or the machine's "
            "memory. `smartgw status --gateways` shows the result."
        ),
    )

    @field_validator("header_line_bytes", "uri_bytes")
    @classmethod
    def _check_within_header_limit(cls, value: int, info: ValidationInfo) -> int:
        head = info.data.get("header_bytes", value)
        if value > head:
            refuse(f"{value} is above limits.header_bytes, {head}", f"use at most {head}")
        return value
