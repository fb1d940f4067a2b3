"""Value types for settings, with their validation errors."""

import os
import pwd
import re
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, NoReturn, TypeVar

import idna
from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationInfo
from pydantic_core import PydanticCustomError

from smartgw.base.client_ip import unmapped_network
from smartgw.base.secrets import split_secret_reference
from smartgw.settings.cdn_networks import CDN_NETWORKS
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.addresses import HttpUrl, split_url
from smartgw_hosts.protocol.ids import check_cluster_id, check_id
from smartgw_hosts.resolver import is_address
from smartgw_hosts.shell import shell

T = TypeVar("T")
REFUSED = "smartgw"
"""The pydantic error type that `refuse` raises. Its context holds the cause and the fix."""


class Section(BaseModel):
    """An immutable table of settings. Unknown keys are rejected."""

    model_config = ConfigDict(frozen=True, extra="forbid")


class FeatureSection(Section):
    """A feature's table of settings. The feature's `settings.py` exports it as `SECTIONS`.

    Attributes:
        name: The name of the table.
        after: The table that this one follows in validation and in the documentation.
    """

    name: ClassVar[str]
    after: ClassVar[str] = "processes"

    @classmethod
    def check(cls, name: str, valid: Mapping[str, Any]) -> None:
        """Call `refuse` if a top-level setting or table conflicts with this feature.

        Args:
            name: The setting or table that was just validated. An error is reported there.
            valid: That value and all earlier valid ones, by name.
        """


MACHINE = "describes one machine"
PerMachine = Annotated[T, MACHINE]
"""Marks a setting or table that belongs in a machine's file. All other settings are shared."""

RESTART = "needs a restart"
NeedsRestart = Annotated[T, RESTART]
"""Marks a machine's setting or table that a reload leaves unchanged."""


@dataclass(frozen=True, slots=True)
class FileRule:
    """Annotates a path setting with what `load` verifies on disk.

    Without a rule, the path must be an existing regular file.

    Attributes:
        mode: The widest permissions that group and others may have.
        check: Calls `refuse` if the content is invalid. It gets the path and the path's table.
        check_limit: If the setting occurs more often, only `smartgw config check` runs `check`.
        may_be_missing: What the path must be if it exists. None if it has to exist.
    """

    mode: int = 0o777
    check: Callable[[str, Mapping[str, Any]], None] | None = None
    check_limit: int | None = None
    may_be_missing: Literal["file", "folder"] | None = None


def refuse(fault: str, fix: str, member: str | None = None) -> NoReturn:
    """Reject a value from a validator, giving the reason and a suggested fix.

    If the value is a table, `member` names the invalid key.
    """
    context = {"fault": fault, "fix": fix, "member": member}
    raise PydanticCustomError(REFUSED, "{fault}", context)


def readable_hint() -> str:
    """Return the fix for an unreadable file. It names the user, who may not be the reader."""
    try:
        user = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        user = str(os.geteuid())
    return f"make it readable for the user {user}"


def may_contain_credentials(value: object) -> bool:
    """Return whether a value is a URL with user information or a query."""
    # As a path, a URL has lost one of its slashes.
    return isinstance(value, str) and ":/" in value and any(mark in value for mark in "@?")


def shown(value: object) -> str:
    """Return a value for an error message: short, escaped and on one line."""
    if may_contain_credentials(value):
        return "the value"
    if isinstance(value, list | tuple):
        return "a list"
    if isinstance(value, dict):
        return "a table"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int) and value.bit_length() > 128:
        return "a huge number"
    text = repr(value) if isinstance(value, str) else str(value)
    return text if len(text) <= 60 else f"{text[:56]}..."


def _id(value: str) -> str:
    try:
        return check_id("id", value)
    except ValueError:
        refuse(
            f"{shown(value)} is not a valid ID",
            "write 1 to 64 letters, digits, '-' or '_', starting with a letter or digit",
        )


def _dns_name(value: str) -> str:
    """Validate a lowercase A-label name with at least two labels.

    If the name is not canonical, the error suggests the canonical form.
    """
    name = value.lower().removeprefix("*.").strip(".")
    if is_address(name.strip("[]")):
        refuse(f"{shown(value)} is an IP address", "write a DNS name: smart-app.example")
    if len(name) > 253 - 64:
        refuse(f"{shown(value)} is too long to add app labels to", "keep it under 190 bytes")
    try:
        suggestion = idna.encode(name, uts46=True).decode("ascii")
    except UnicodeError:
        refuse(f"{shown(value)} is not a DNS name", "use a value like smart-app.example")
    if "." not in suggestion:
        refuse(
            f"{shown(value)} is a single label, but at least two are required",
            f"use a domain that you own, such as: smart-app.{suggestion}",
        )
    if suggestion != value:
        refuse(f"{shown(value)} is not in canonical form", f'write "{suggestion}"')
    return value


MAX_POOL_PORTS = 200
"""A handover passes all sockets in one message, which holds 253."""


def split_host_port(text: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port`. The host has no brackets. Raises ValueError."""
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9.-]+)):([0-9]{1,5})", text)
    if match is None or not 0 <= int(match[3]) <= 65535:
        raise ValueError(f"{text!r} is not host:port")
    if match[1] is not None:
        ip_address(match[1])
    return match[1] or match[2], int(match[3])


def _host_port(value: str) -> str:
    try:
        split_host_port(value)
    except ValueError:
        refuse(
            f"{shown(value)} is not host:port",
            'write "0.0.0.0:8080", or "[::]:8080" for IPv6, with a port up to 65535',
        )
    return value


def _with_dns_port(value: object) -> object:
    if isinstance(value, str):
        with suppress(ValueError):
            address = ip_address(value.removeprefix("[").removesuffix("]"))
            return f"{address}:53" if address.version == 4 else f"[{address}]:53"
    return value


def expand_port_range(text: str) -> tuple[str, ...]:
    """Return one `host:port` for each port of `host:first-last`. Raises ValueError."""
    match = re.fullmatch(r"(.+):([0-9]{1,5})-([0-9]{1,5})", text)
    if match is None or not 0 < int(match[2]) <= int(match[3]):
        raise ValueError(f"{text!r} is not host:first-last")
    split_host_port(f"{match[1]}:{match[3]}")
    return tuple(f"{match[1]}:{port}" for port in range(int(match[2]), int(match[3]) + 1))


def _port_range(value: str) -> str:
    try:
        count = len(expand_port_range(value))
    except ValueError:
        refuse(f"{shown(value)} is not a range of ports", 'write "0.0.0.0:10000-10031"')
    if count > MAX_POOL_PORTS:
        refuse(f"{shown(value)} has {count} ports", f"use at most {MAX_POOL_PORTS}")
    return value


def _address(value: str) -> str:
    try:
        ip_address(split_host_port(value)[0])
    except ValueError:
        refuse(f"{shown(value)} is not an IP address with a port", 'write "10.0.0.53:53"')
    return value


def _network(value: object) -> object:
    if isinstance(value, IPv4Network | IPv6Network):
        return value
    if not isinstance(value, str) or "%" in value:
        refuse(f"{shown(value)} is not a network", 'write a CIDR as text: "10.0.0.0/8"')
    try:
        network = ip_network(value, strict=False)
    except ValueError:
        refuse(f"{shown(value)} is not a network", 'write a CIDR: "10.0.0.0/8", "fd00::/8"')
    if str(network.network_address) != value.partition("/")[0].lower():
        if (plain := unmapped_network(str(network))) != str(network):
            refuse(
                f"{shown(value)} is an IPv4 address in IPv6 notation",
                f'write "{ip_network(plain)}"',
            )
        refuse(f"{shown(value)} has host bits set beyond its prefix", f'write "{network}"')
    return network


def _nats_server(value: str) -> str:
    # Never show the value, because it may contain a password.
    suggestion = "write nats://host:4222 or tls://host:4222"
    if "@" in value:
        refuse(
            "the NATS URL contains a username or password, which would appear in logs",
            f"{suggestion} and set nats.nkey_seed_file",
        )
    match = re.fullmatch(r"(nats|tls)://([^/?#]+)/?", value)
    try:
        split_host_port(match[2] if match else "")
    except ValueError:
        refuse("invalid NATS URL", suggestion)
    return value


def _number(value: object) -> object:
    # Otherwise pydantic reads true as 1 and "5" as 5.
    if isinstance(value, bool | str):
        refuse(
            f"{shown(value)} is not a number",
            "write a plain number without quotes or a unit; durations are in seconds",
        )
    return value


def unique[V](values: tuple[V, ...]) -> tuple[V, ...]:
    """Return the values unchanged, rejecting duplicates."""
    for index, value in enumerate(values):
        if value in values[:index]:
            refuse(f"{shown(str(value))} is listed twice", "remove the duplicate")
    return values


def _header_name(value: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}", value):
        refuse(f"{shown(value)} is not a valid header name", 'use a value like "X-Real-IP"')
    return value


def _path(value: object) -> object:
    if isinstance(value, str) and (not value or "\0" in value):
        refuse(
            "the path is empty or contains a NUL byte", 'write a path like "/etc/smartgw/bus.seed"'
        )
    return value


def _access(value: str) -> str:
    if value in ("stdout", "-"):
        return "stdout"
    if value != "off" and not (value.startswith("/") and "\0" not in value):
        refuse(
            f"{shown(value)} is neither stdout, off nor an absolute path",
            'write "stdout", "off" or a path like "/var/log/smartgw/access.log"',
        )
    return value


def _audit_sink(value: str) -> str:
    return value if value == "stderr" else _access(value)


def _text(value: str) -> str:
    if not 1 <= len(value) <= 256 or not value.isprintable():
        refuse(
            f"{shown(value)} is not 1 to 256 printable characters", "use a short, single-line value"
        )
    return value


def _email(value: str) -> str:
    if not is_email(value):
        refuse(f"{shown(value)} is not an email address", 'write one address: "ops@example.com"')
    return value


def is_email(value: str) -> bool:
    """Return whether a value is a single ASCII email address, without `mailto:` or a name."""
    pattern = r"[A-Za-z0-9.!#$%&'*+/=^_`{|}~-]{1,64}@[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)+"
    return len(value) <= 254 and re.fullmatch(pattern, value) is not None


def is_keys_url(value: str) -> bool:
    """Return whether a URL is an acceptable source of issuer keys."""
    try:
        _keys_url(value)
    except ValueError:
        return False
    return True


def _https_hint(url: str) -> str:
    return "use https://" if may_contain_credentials(url) else f'write "https{url[4:]}"'


def _url(value: str, example: str) -> HttpUrl:
    url = split_url(value)
    if url is None or len(value) > 2000:
        refuse(f"{shown(value)} is not a URL", f'use a value like "{example}"')
    return url


def _keys_url(value: str) -> str:
    # The hostname can be in Unicode, which the HTTP client converts.
    url = _url(re.sub(r"[^\x00-\x7f\s]", "x", value), "https://id.example/jwks.json")
    # An attacker who can spoof this URL could issue service tokens.
    if url.scheme == "http" and url.host not in ("localhost", "127.0.0.1", "::1"):
        refuse(f"{shown(value)} uses unencrypted HTTP", _https_hint(value))
    return value


def _collector_url(value: str) -> str:
    # Settings are shown and audited, so the message must not quote the value either.
    if "@" in value or "?" in value:
        fix = "pass credentials in the variable OTEL_EXPORTER_OTLP_HEADERS"
        refuse("the URL must not contain a password or a query string", fix)
    _url(value, "http://127.0.0.1:4318/v1/traces")
    return value


def _validator_url(value: str) -> str:
    url = _url(value, "https://api.smart-app.example")
    try:
        near = ip_address(url.host).is_private
    except ValueError:
        near = url.host == "localhost"
    # An attacker who can spoof a validator controls the cluster list and its keys.
    if url.scheme == "http" and not near:
        fix = f"{_https_hint(value)}; http is allowed only for private addresses"
        refuse(f"{shown(value)} uses unencrypted HTTP", fix)
    return value


def _socket_path(value: str) -> str:
    # The kernel's sockaddr_un holds 107 bytes plus a NUL, and the temporary socket name adds a
    # suffix.
    if not value.startswith("/") or "\0" in value or len(value.encode()) > 100:
        refuse(
            f"{shown(value)} is not an absolute path of at most 100 bytes",
            'use a value like "/run/smartgw/handover.sock"',
        )
    return value


def _check_seed(path: str, table: Mapping[str, Any]) -> None:
    try:
        keyfile.load(path)
    except keyfile.KeyFileError as error:
        refuse(str(error), "use the path of a file that `smartgw debug keypairs create` generated")


def reveal_secret(reference: str, info: ValidationInfo) -> str | None:
    """Return the value of `secret:NAME`, or None if the validation has no access to secrets."""
    prefix, name = split_secret_reference(reference)
    if prefix or name is None:
        # Never show the value, because it may be the secret itself.
        refuse(
            "must refer to a secret",
            "store the value with `smartgw secrets create NAME --platform`, and write secret:NAME",
        )
    try:
        return None if info.context is None else str(info.context["reveal"](name))
    except LookupError as error:
        refuse(str(error), shell(t"run: smartgw secrets create {name} --platform"))


def _cdn(value: str) -> str:
    if value in CDN_NETWORKS:
        return value
    if value.isalpha():
        refuse("is not a known CDN", f"list its networks, or use {', '.join(CDN_NETWORKS)}")
    return str(_network(value))


def _secret_reference(value: str, info: ValidationInfo) -> str:
    reveal_secret(value, info)
    return value


def _certificates(value: str) -> str:
    fix = "pass a file that contains only the CA's certificates, as in KEY=@ca.pem"
    if "PRIVATE KEY" in value:
        refuse("contains a private key", fix)
    pem = value.encode("ascii", "ignore").decode()  # Comments can be any text.
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except OSError, ValueError:
        refuse("contains no PEM certificates", fix)
    return pem


SECRET_FILE = FileRule(mode=0o600)
SEED_FILE = FileRule(check=_check_seed)

Id = Annotated[str, AfterValidator(_id)]
ClusterId = Annotated[Id, AfterValidator(check_cluster_id)]
DnsName = Annotated[str, AfterValidator(_dns_name)]
HostPort = Annotated[str, AfterValidator(_host_port)]
PortRange = Annotated[str, AfterValidator(_port_range)]
AddressPort = Annotated[HostPort, AfterValidator(_address)]
DnsServer = Annotated[AddressPort, BeforeValidator(_with_dns_port)]
Network = Annotated[IPv4Network | IPv6Network, BeforeValidator(_network)]
Cdn = Annotated[str, AfterValidator(_cdn)]
Networks = Annotated[tuple[Network, ...], AfterValidator(unique)]
NatsServer = Annotated[str, AfterValidator(_nats_server)]
FieldName = Annotated[str, AfterValidator(_header_name)]
Access = Annotated[str, AfterValidator(_access)]
AuditSink = Annotated[str, AfterValidator(_audit_sink)]
SocketPath = Annotated[str, AfterValidator(_socket_path)]
Text = Annotated[str, AfterValidator(_text)]
Email = Annotated[str, AfterValidator(_email)]
KeysUrl = Annotated[str, AfterValidator(_keys_url)]
ValidatorUrl = Annotated[str, AfterValidator(_validator_url)]
CollectorUrl = Annotated[str, AfterValidator(_collector_url)]
FilePath = Annotated[Path, BeforeValidator(_path)]
Seconds = Annotated[float, BeforeValidator(_number), Field(gt=0, allow_inf_nan=False)]
Wait = Annotated[float, BeforeValidator(_number), Field(ge=0, allow_inf_nan=False)]
Limit = Annotated[int, BeforeValidator(_number), Field(ge=0, le=1 << 40)]
Count = Annotated[int, BeforeValidator(_number), Field(gt=0, le=1 << 40)]
SecretReference = Annotated[str, AfterValidator(_secret_reference)]
PemCertificates = Annotated[str, AfterValidator(_certificates)]
