"""The `[redis]` section of the settings."""

import re
from typing import Annotated, Literal

from pydantic import (
    AfterValidator,
    Field,
    ValidationInfo,
    field_validator,
)

from smartgw.settings.values import (
    SECRET_FILE,
    Count,
    FilePath,
    Seconds,
    Section,
    refuse,
    split_host_port,
    unique,
)

_SCHEMES = "valkey://host:6379, valkeys://host:6379 for TLS, or unix:///run/valkey.sock"


def _redis_server(value: str) -> str:
    # Never show the value, because it may contain a password.
    if "@" in value:
        refuse(
            "the Redis URL contains a username or password, which would appear in logs",
            "use redis.password_file and redis.username instead",
        )
    match = re.fullmatch(r"(?:valkey|redis)s?://([^/?#]+)(?:/[0-9]{0,4})?", value)
    if match is None and re.fullmatch(r"unix:///[^\0?#]{1,106}", value):
        return value
    try:
        split_host_port(match[1] if match else "")
    except ValueError:
        refuse("invalid Redis URL", f"write {_SCHEMES}")
    return value


def _redis_name(value: str) -> str:
    if not re.fullmatch(r"[!-~]{1,256}", value):
        refuse(
            "must be 1 to 256 printable ASCII characters without spaces",
            'use a value like "smartgw"',
        )
    return value


RedisServer = Annotated[str, AfterValidator(_redis_server)]
RedisName = Annotated[str, AfterValidator(_redis_name)]


class RedisConfig(Section):
    """Redis (6.2 or later) or Valkey, for sharing rate limits between processes."""

    servers: Annotated[tuple[RedisServer, ...], AfterValidator(unique)] = Field(
        default=(),
        max_length=16,
        examples=[["valkey://10.0.0.5:6379"]],
        description=(
            "URLs of the Redis servers that hold the cluster's counters. Required for a cluster "
            "with several gateways, and for a gateway with several workers. If unset, the gateway "
            "counts in memory."
        ),
    )
    mode: Literal["standalone", "sentinel", "cluster"] = Field(
        default="standalone",
        validate_default=True,
        description=(
            'What `redis.servers` points to: a "standalone" server, "sentinel" processes, or the '
            'nodes of a Redis "cluster". In a Redis Cluster, all counters are stored on one node.'
        ),
    )
    sentinel_primary: RedisName | None = Field(
        default=None,
        validate_default=True,
        examples=["counters"],
        description=(
            'Name of the primary that the Sentinels monitor. Required in "sentinel" mode and not '
            "allowed otherwise."
        ),
    )
    username: RedisName | None = Field(
        default=None,
        examples=["smartgw"],
        description="Redis username. If only a password is set, the default user is used.",
    )
    password_file: Annotated[FilePath | None, SECRET_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/store.password"],
        description="File containing the password on its first line, readable only by its owner. "
        "If unset, the gateway connects without authentication.",
    )
    tls_ca: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/store-ca.pem"],
        description=(
            "PEM file of CA certificates for verifying `valkeys://` servers. Defaults to the "
            "system trust store."
        ),
    )
    timeout: Annotated[Seconds, Field(le=1)] = Field(
        default=0.25,
        description=(
            "Seconds that a request may wait for Redis. After a timeout, each process falls back "
            "to counting locally until Redis responds in time again."
        ),
    )
    max_keys_per_tenant: Annotated[Count, Field(ge=1000)] = Field(
        default=250_000,
        description=(
            "Maximum number of Redis keys per tenant when there are several tenants. Beyond this "
            "limit, the tenant's new callers are rate limited locally in each process, and their "
            "requests that need a budget get a 503."
        ),
    )

    @field_validator("mode")
    @classmethod
    def _check_servers_match_mode(cls, value: str, info: ValidationInfo) -> str:
        servers = info.data.get("servers", ())
        if value == "standalone" and len(servers) > 1:
            refuse(
                "standalone mode supports only one server",
                'set mode = "sentinel" or "cluster", or name one server',
            )
        if value != "standalone" and not servers:
            refuse(f'"{value}" without servers', "list them in redis.servers")
        if len({server.startswith(("valkeys:", "rediss:")) for server in servers}) > 1:
            refuse(
                "redis.servers mixes TLS and plaintext URLs", "use the same scheme for all servers"
            )
        if value == "cluster" and any(re.search(r":\d+/[1-9]", server) for server in servers):
            refuse("a Redis Cluster has no numbered databases", "write the servers without /N")
        return value

    @field_validator("sentinel_primary")
    @classmethod
    def _check_sentinel_primary(cls, value: str | None, info: ValidationInfo) -> str | None:
        kind = info.data.get("mode", "standalone")
        if (value is not None) != (kind == "sentinel"):
            refuse(
                "is required in sentinel mode"
                if value is None
                else f'is not allowed with mode = "{kind}"',
                'set sentinel_primary = "counters"'
                if value is None
                else "remove redis.sentinel_primary",
            )
        return value
