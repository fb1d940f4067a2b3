"""Applies the upstream options of a host: TLS trust, Host header, base path and header files."""

import copy
import logging
import re
import ssl
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.http.syntax import is_token, normalize_header_name
from smartgw_hosts.pinned_tls import unverified_tls
from smartgw_hosts.protocol.addresses import Address, has_api_version
from smartgw_hosts.protocol.headers import DEPLOYMENT_HEADER, SALT_LENGTH_HEADER
from smartgw_hosts.protocol.model_calls import VERSION, is_versioned_model_call
from smartgw_hosts.sidecar.loopback import LoopbackAddresses
from smartgw_hosts.sidecar.options import AppAddress
from smartgw_hosts.text import read_text, trusting
from smartgw_hosts.verified_tls import verified_tls

CHECK_TIMEOUT: Final = 3.0
"""The default timeout for the health check's response head, in seconds."""
RELOAD_SECONDS: Final = 1.0
"""Interval at which header files are reread."""
_MAX_VALUE_BYTES: Final = 8_192
_VALUE: Final = re.compile(rb"[ -~]+")
_FRAMING: Final = (b"host", b"content-length", b"transfer-encoding", b"connection", b"upgrade")
_LOOPBACK_HOST: Final = re.compile(r"(localhost|127\.0\.0\.1|\[::1\])(:[0-9]+)?", re.IGNORECASE)
_PARENT_SEGMENT: Final = re.compile(
    rb"(/|\\|%2f|%5c)(?:\.|%2e){2}(?=[/\\;#]|%2f|%5c|%3b|%00|\Z)", re.IGNORECASE
)
"""A `..` segment, in every spelling that some server resolves."""

_log = logging.getLogger(__name__)


def parse_header_file(text: str) -> tuple[bytes, Path]:
    """Parse `NAME=FILE`. The ValueError omits the text, which may be the key itself."""
    name_text, _, path = text.partition("=")
    name = name_text.encode(errors="replace")
    if not path or not is_token(name) or normalize_header_name(name) in _FRAMING:
        raise ValueError("must be a header name and a file, such as Authorization=api.key")
    return name, Path(path)


class HeaderFile:
    """A header whose value is read from a file."""

    def __init__(self, name: bytes, path: Path) -> None:
        """Read the file. Raises ValueError with a message that never includes the value."""
        self.name = name
        self._path = path
        self._line = self._read()
        self._read_at = time.monotonic()
        self._last_error = ""

    def line(self, now: float) -> bytes:
        """Return the header line, falling back to the last good value if the file is invalid."""
        if now >= self._read_at + RELOAD_SECONDS:
            self._read_at = now
            try:
                self._line = self._read()
                self._last_error = ""
            except ValueError as error:
                if self._last_error != str(error):
                    _log.warning("%s; using its last value", error)
                self._last_error = str(error)
        return self._line

    def _read(self) -> bytes:
        # Omit the path, because the user may have passed the key instead of a path.
        label = f"the file for {self.name.decode()}"
        try:
            value = read_text(self._path, _MAX_VALUE_BYTES).strip().encode()
        except OSError as error:
            raise ValueError(f"{label} cannot be read ({error.strerror})") from None
        if not _VALUE.fullmatch(value):
            raise ValueError(f"{label} must contain one line of ASCII")
        if self.name.lower() == b"authorization" and b" " not in value:
            value = b"Bearer " + value
        return b"%b: %b" % (self.name, value)


class Provider:
    """How a host connects to the app at an address, and how it changes requests for that app.

    Args:
        fields: headers whose values are read from files.
        host_header: the Host header to send instead of the client's. With a loopback name,
            same-origin requests also appear to come from a page at that name.
        pinned_keys: SHA-256 hashes of public keys. An https app must have one of these keys, and
            its certificate is not verified.
        ca_file: PEM certificates that replace the system's CAs.
        check: path and query of the health check.
        check_timeout: seconds to wait for its response head. A slower app is unresponsive.
        probe_host_header: warn if the app accepts only local names in the Host header.
        cache_salt: whether the server gets the `cache_salt` field that gateways add to model calls.

    Raises:
        OSError: `ca_file` cannot be read or contains no certificates.
    """

    def __init__(
        self,
        address: Address,
        fields: Iterable[HeaderFile] = (),
        *,
        host_header: str | None = None,
        pinned_keys: Iterable[bytes] = (),
        ca_file: Path | None = None,
        check: str | None = None,
        check_timeout: float = CHECK_TIMEOUT,
        probe_host_header: bool = False,
        cache_salt: bool = True,
    ) -> None:
        self._sends_salt = cache_salt
        self._header_files = {normalize_header_name(field.name): field for field in fields}
        self._host_header = host_header
        self._appears_local = _LOOPBACK_HOST.fullmatch(host_header or "") is not None
        self._probe_host_header = probe_host_header
        self.pinned_keys = frozenset(pinned_keys)
        self.loopbacks = LoopbackAddresses()
        self.check = check
        self.check_timeout = check_timeout
        self._private_trust = bool(self.pinned_keys or ca_file)
        self._context: ssl.SSLContext | None = None
        if self.pinned_keys:
            self._context = unverified_tls()
        elif ca_file is not None:
            self._context = trusting(ca_file)
        self._set_address(address)

    def _set_address(self, address: Address) -> None:
        if not isinstance(address, AppAddress):
            address = AppAddress(address.scheme, address.host, address.port)
        https = address.scheme == "https"
        if https and self._context is None:
            self._context = verified_tls()
        self.address: AppAddress = address
        self.removes_version = has_api_version(address.base_path)
        self.tls = self._context if https else None
        self.own_host = self._host_header or address.authority.removesuffix(
            ":443" if https else ":80"
        )
        # A server with a public certificate is often a virtual host that needs its own name.
        self._replaces_host = (https and not self._private_trust) or self._host_header is not None
        self.changes_requests = self._replaces_host or bool(self._header_files or address.base_path)

    @property
    def probes_host_header(self) -> bool:
        """Whether to test how the app treats the client's Host header."""
        return self._probe_host_header and not self._replaces_host

    def for_server(self, address: Address) -> Provider:
        """Return the same options for another server."""
        other = copy.copy(self)
        other._set_address(address)
        return other

    def file_headers(self, now: float) -> list[bytes]:
        """Return the header lines whose values come from files."""
        return [field.line(now) for field in self._header_files.values()]

    def check_headers(self, host: str, now: float) -> list[bytes]:
        """Return the header lines that make a check look like an HTTPS request from a gateway.

        Without them, many apps redirect to HTTPS before they run any of their own code.
        """
        forwarding = {
            b"X-Forwarded-For": b"127.0.0.1",
            b"X-Forwarded-Proto": b"https",
            b"X-Forwarded-Host": host.encode(),
            b"Forwarded": b'for=127.0.0.1;host="%b";proto=https' % host.encode(),
        }
        lines = [
            b"%b: %b" % (name, value)
            for name, value in forwarding.items()
            if normalize_header_name(name) not in self._header_files
        ]
        return [*lines, *self.file_headers(now)]

    def rewrite_request(self, head: bytes, now: float) -> bytes:
        """Return the request head to send to the app. Input and output include the empty line."""
        if not self.changes_requests:
            return head
        first, *lines = head.removesuffix(b"\r\n\r\n").split(b"\r\n")
        if self.removes_version:
            first = _without_version(first, lines)
        if self.address.base_path:
            first = _with_base_path(self.address.base_path.encode(), first)
        if self._appears_local:
            lines = _with_own_origin(lines, self.own_host.encode())
        forwarded = [first]
        for line in lines:
            name = normalize_header_name(line.partition(b":")[0])
            if self._replaces_host and name == b"host":
                forwarded.append(b"Host: " + self.own_host.encode())
            elif name not in self._header_files:
                forwarded.append(line)
        forwarded += self.file_headers(now)
        return b"\r\n".join(forwarded) + b"\r\n\r\n"

    def omitted_salt(self, request: RequestHead) -> range:
        """Return the byte range of the salt in the request body if this server must not get it.

        Gateways put the `cache_salt` field right after the opening brace.
        """
        if not self._sends_salt:
            for line in request.lines:
                name, _, value = line.partition(b":")
                length = value.strip()
                if name.lower() == SALT_LENGTH_HEADER and length.isdigit() and len(length) <= 3:
                    return range(1, 1 + int(length))
        return range(0)


def blank_out(payload: bytes, offset: int, positions: range) -> bytes:
    """Replace the given body positions with spaces in a payload that starts at `offset`."""
    start = max(0, positions.start - offset)
    end = min(len(payload), positions.stop - offset)
    return payload[:start] + b" " * (end - start) + payload[end:] if start < end else payload


def _with_own_origin(lines: list[bytes], own_host: bytes) -> list[bytes]:
    """Put `own_host` into an Origin or Referer header that has the request's public origin.

    Every other origin is left unchanged, so that the app can still reject other sites.
    """
    parts = [line.partition(b":") for line in lines]
    headers = [(name.lower(), value.strip()) for name, _, value in parts]
    values = dict(headers)
    if b"x-forwarded-proto" not in values or b"host" not in values:
        return lines
    scheme = values[b"x-forwarded-proto"] + b"://"
    public = scheme + values[b"host"]
    changed = []
    for line, (name, value) in zip(lines, headers, strict=True):
        if name == b"origin" and value == public:
            changed.append(b"Origin: " + scheme + own_host)
        elif name == b"referer" and value.startswith(public + b"/"):
            changed.append(b"Referer: " + scheme + own_host + value.removeprefix(public))
        elif name == b"x-forwarded-host" and values.get(b"origin") == public:
            # Next.js compares the origin of a server action with this header instead of Host.
            changed.append(b"X-Forwarded-Host: " + own_host)
        else:
            changed.append(line)
    return changed


def _without_version(request_line: bytes, headers: list[bytes]) -> bytes:
    """Strip `/v1` from the request line of a model call. Other requests are unchanged.

    Other requests keep the prefix, because making every path reachable under two spellings would
    let clients bypass the gateway's path rules.
    """
    method, _, rest = request_line.partition(b" ")
    if rest.startswith(VERSION + b"/") and (
        is_versioned_model_call(method, rest.rpartition(b" ")[0])
        or any(line.partition(b":")[0].lower() == DEPLOYMENT_HEADER for line in headers)
    ):
        return method + b" " + rest.removeprefix(VERSION)
    return request_line


def _with_base_path(base_path: bytes, request_line: bytes) -> bytes:
    """Prefix the path in a request line with `base_path`."""
    method, _, rest = request_line.partition(b" ")
    target, _, version = rest.rpartition(b" ")
    if target == b"*":
        return request_line
    path, separator, query = target.partition(b"?")
    # Escaping turns `..` into an ordinary name, so that a client cannot leave the base path.
    path = _PARENT_SEGMENT.sub(rb"\1%252E%252E", b"/" + path.removeprefix(b"/"))
    return b"%b %b %b" % (method, base_path + path + separator + query, version)
