"""The API client that commands use to talk to running gateways."""

import argparse
import http.client
import json
import os
import random
import re
import secrets
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from smartgw.client import credentials, local_gateway, progress
from smartgw.client.contexts import CONTEXT_VARIABLE, LOCAL, load_contexts
from smartgw.client.credentials import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE, ConnectionAddresses
from smartgw.client.edits import diff_lines
from smartgw.client.errors import CommandError
from smartgw.client.operator_proof import NONCE_HEADER
from smartgw.client.output import print_error, print_result, report
from smartgw.client.parser import JSON, Argument, Command, Handler, argument
from smartgw.client.suggest import did_you_mean
from smartgw.client.terminal import confirm
from smartgw_hosts import system
from smartgw_hosts.protocol.addresses import split_url
from smartgw_hosts.shell import shell
from smartgw_hosts.verified_tls import verified_tls

if TYPE_CHECKING:
    from smartgw.client.api_types import Get, Pages, Post, Put

DEFAULT_ENDPOINT = "127.0.0.1:9080"
ENDPOINT_VARIABLE = "SMARTGW_ENDPOINT"
TIMEOUT = 10.0
LONG_TIMEOUT = 120.0
"""Timeout in seconds for non-JSON bodies. A zone with 100,000 records takes 10 s to parse."""
MAX_RESPONSE_BYTES = 512 << 20
LIST_PAGE_SIZE = 1000
OMITTED = sentinel("OMITTED")
"""In an update, leaves a field's value to the gateway."""
UPDATE_ATTEMPTS = 10
_DERIVED_FIELDS = frozenset(
    ("etag", "created_at", "updated_at", "last_visited_at", "served", "status", "access")
)
"""The fields that an update does not report as changes, because nobody has set them."""
MAX_CONCURRENT = 8
"""The maximum number of gateways that a command queries concurrently."""
NO_CONNECTION = "no_connection"
"""The reason of the error for a gateway that could not be connected to."""
MAX_NAMES = 20_000
"""The maximum number of names searched for a suggestion. That many take about half a second."""
_OPERATOR_ATTEMPT_DELAYS = (0.0, 0.02, 0.05, 0.1, 0.2, 0.4, 0.8)
"""Seconds before each attempt to authenticate as the operator. During a handover, two processes
with different tokens briefly share the listener. A request that got a 401 is safe to repeat."""
_LIST_ENDPOINTS = {
    "unknown_app": ("/api/v3/apps", "apps", "app_id", "apps list"),
    "unknown_host": ("/api/v3/hosts", "hosts", "host_id", "hosts list"),
    "unknown_enrollment": ("/api/v3/enrollments", "enrollments", "host_id", "hosts enrollments"),
    "unknown_key": ("/api/v3/keys", "keys", "id", "api-keys list"),
    "unknown_policy": ("/api/v3/policies", "policies", "name", "policies list"),
    "unknown_zone": ("/api/v3/dns/zones", "zones", "zone", "zones list"),
}
"""For each 404 reason, what lists the valid names: path, list field, ID field and command."""
_RELAYED_PATHS = re.compile(r"/api/v3/(?:status|explain|hosts/[^/?]+)(?:\?.*)?")
"""Matches the operations that a gateway can relay to another gateway."""
_SELECTION_HELP = f"""\
The command connects to --context or --endpoint, ${ENDPOINT_VARIABLE}, ${CONTEXT_VARIABLE}, the demo
running in --dir, the current context (see `smartgw login`), or the gateway on this machine, in that
order of preference. It authenticates with --token-file, --token, ${TOKEN_VARIABLE} or
${TOKEN_FILE_VARIABLE}. Without a token, it uses the context's token or the local gateway's operator
token, which only the gateway's user and root can read. A demo ignores the token variables.
"""

type Body = Mapping[str, object] | bytes | None
"""A request body: JSON, or raw bytes with a Content-Type set in the request headers."""
type Query = Mapping[str, object] | None


class Unreachable(CommandError):
    """A gateway did not respond. The message says how to fix the problem.

    Attributes:
        changed: Whether a write was sent and may have been applied.
    """

    def __init__(self, text: str, *, changed: bool = False, reason: str = "") -> None:
        super().__init__(text, reason=reason)
        self.changed = changed


@dataclass(frozen=True, slots=True)
class ApiEndpoint:
    """The address and credentials of a gateway's API.

    Attributes:
        address: `host:port` or a URL.
        token: The bearer token, if known.
        timeout: The timeout in seconds. Requests with non-JSON bodies use a longer timeout.
        relay_to: The `cluster/gateway` to which queries about a single gateway are relayed.
        name: The `cluster/gateway` that handles the queries, if known.
        ca: The PEM certificates that replace the system's trusted CAs, if any.
        context: The name of the saved context that the address comes from, if any.
        connect: Opens an authenticated connection instead of one to `address`, given a timeout.
        before_write: Called before each request that may change something.
    """

    address: str
    token: str | None = field(default=None, repr=False)
    timeout: float = TIMEOUT
    relay_to: str = ""
    name: str = ""
    ca: str | None = field(default=None, repr=False)
    context: str = ""
    connect: Callable[[float], ssl.SSLSocket] | None = field(default=None, repr=False)
    before_write: Callable[[], None] | None = field(default=None, repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class ApiResponse:
    """A response from a gateway's API.

    Attributes:
        body: The parsed JSON, raw bytes if another media type was requested, or None if empty.
        headers: The response headers, with lowercase names.
        changes: After `ApiClient.update`, lines with the old and new value of each changed field.
    """

    status: int
    body: Any
    etag: str | None
    headers: Mapping[str, str] = field(default_factory=dict)
    changes: Sequence[str] = ()

    @property
    def error(self) -> str:
        """The error message, including every validation error."""
        error = self.body.get("error", {}) if isinstance(self.body, dict) else {}
        if faults := error.get("errors"):
            details = ((item.get("pointer") or "the body", item.get("message")) for item in faults)
            return "; ".join(f"{location}: {message}" for location, message in details)
        return str(error.get("message") or f"the gateway returned status {self.status}")

    @property
    def warnings(self) -> list[dict[str, str]]:
        """What a write destroyed or exposed, or would have if it had been stored."""
        if isinstance(self.body, dict):
            return self.body.get("warnings") or self.detail("warnings") or []
        return list(json.loads(self.headers.get("x-smartgw-warnings", "[]")))

    def detail(self, name: str) -> Any:
        """Return an additional field of the error object, or None if it is missing."""
        error = self.body.get("error") if isinstance(self.body, dict) else None
        return error.get(name) if isinstance(error, dict) else None


# ---- selecting gateways ----


GATEWAY_OPTIONS = (
    argument(
        "--context", metavar="NAME", help="context saved by `smartgw login`", note=_SELECTION_HELP
    ),
    argument(
        "--endpoint",
        metavar="HOST:PORT",
        help="address of the gateway's internal listener, or a URL",
    ),
    argument("--token-file", metavar="FILE", type=Path, help="file that contains an API token"),
    argument("--token", metavar="TOKEN", help="API token"),
    argument(
        "--dir",
        metavar="DIR",
        type=Path,
        help=f"directory of a machine or a running demo (default: {local_gateway.DEMO_FOLDER})",
    ),
    JSON,
)
"""The options that select a gateway."""


def action(text: str, *arguments: Argument, run: Handler | None = None) -> Command:
    """Return an action that calls the API. It also accepts the connection options."""
    return Command(
        help=text,
        arguments=(*arguments, *GATEWAY_OPTIONS),
        run=run,
    )


def select_gateway(args: argparse.Namespace, *, exact: bool = False) -> ApiEndpoint:
    """Return the gateway that the command line selects, with its token.

    Args:
        args: The parsed command line.
        exact: Whether the result depends on the gateway or its cluster, in which case the command
            must not pick arbitrarily among several local gateways.

    Raises:
        CommandError: The options are invalid or ambiguous.
    """
    token = credentials.explicit_token(args)
    if args.context:
        if args.endpoint or args.dir:
            raise CommandError("--context cannot be combined with --endpoint or --dir")
        # A token in the environment was not meant for a context that is chosen by option.
        token = token if credentials.token_option(args) else None
        return _context_endpoint(args.context, token, exact=exact)
    if explicit_address := args.endpoint or os.environ.get(ENDPOINT_VARIABLE):
        if "@" in explicit_address:
            raise CommandError(
                "the gateway address must not contain a username or password; pass a token with "
                "--token-file"
            )
        return ApiEndpoint(explicit_address, token)
    if args.dir is None and (name := os.environ.get(CONTEXT_VARIABLE)):
        return _context_endpoint(name, token, exact=exact)
    if local_gateway.demo_machine(args.dir) is not None:
        # A token in the environment was meant for a real installation.
        return _demo_endpoint(args.dir, token if credentials.token_option(args) else None)
    if args.dir is not None:
        # Never fall back to another gateway, which could be the wrong one to change.
        return ApiEndpoint(local_gateway.machine_address(args.dir, DEFAULT_ENDPOINT), token)
    name = LOCAL if local_gateway.is_named_by_environment() else load_contexts().current
    return _context_endpoint(name, token, exact=exact)


def _demo_endpoint(folder: Path | None, token: str | None) -> ApiEndpoint:
    directory = local_gateway.selected_directory(folder)
    address = local_gateway.machine_address(directory, "")
    # The files could have come with a downloaded project, so they must not name another server.
    if not re.fullmatch(r"127\.0\.0\.1:\d+", address):
        raise CommandError(
            f"the demo in {directory.parent} does not listen on 127.0.0.1; delete that directory, "
            "or name a gateway with --endpoint"
        )
    return ApiEndpoint(address, token)


def _context_endpoint(name: str, token: str | None, *, exact: bool) -> ApiEndpoint:
    """Return the endpoint of a context. `token`, if any, replaces the context's own token."""
    saved = None if name == LOCAL else load_contexts().find(name)
    if saved is None:
        return ApiEndpoint(local_gateway.find(DEFAULT_ENDPOINT, exact=exact), token)
    notice = f"Using context {name} ({saved.endpoint})."

    @cache  # once, however many requests the command sends
    def announce() -> None:
        report([notice], sys.stderr)

    return ApiEndpoint(
        saved.endpoint, token or saved.token, ca=saved.ca, context=name, before_write=announce
    )


# ---- single requests ----


def send_api_request(
    endpoint: ApiEndpoint,
    method: str,
    path: str,
    body: Body = None,
    headers: Mapping[str, str] | None = None,
) -> ApiResponse:
    """Send a request, falling back to the operator token if the gateway requires a token.

    Raises:
        Unreachable: The gateway did not respond.
    """
    if method != "GET" and endpoint.before_write is not None:
        endpoint.before_write()
    if endpoint.relay_to and _RELAYED_PATHS.fullmatch(path):
        path += ("&" if "?" in path else "?") + urlencode({"gateway": endpoint.relay_to})
    for delay in _OPERATOR_ATTEMPT_DELAYS:
        time.sleep(delay)
        answer, authenticated = _send_once(endpoint, method, path, body, headers or {})
        challenge = answer.headers.get("www-authenticate", "")
        if authenticated is not None:
            answer, _ = _send_once(authenticated, method, path, body, headers or {})
        if answer.status != 401 or not credentials.names_readable_token_file(challenge):
            break
    return answer


def _send_once(
    endpoint: ApiEndpoint,
    method: str,
    path: str,
    body: Body,
    headers: Mapping[str, str],
) -> tuple[ApiResponse, ApiEndpoint | None]:
    """Send a request once.

    Returns:
        The response and, after a 401, an endpoint with the operator token if it is available.
    """
    request_headers = {"Accept": "application/json", **headers}
    data = None
    if isinstance(body, bytes):
        data = body
    elif body is not None:
        data = json.dumps(body).encode()
        request_headers["Content-Type"] = "application/json"
    nonce = secrets.token_urlsafe(16)
    request_headers |= (
        {NONCE_HEADER: nonce}
        if endpoint.token is None
        else {"Authorization": f"Bearer {endpoint.token}"}
    )
    connection = None
    write_sent = False
    try:
        is_bulk = isinstance(body, bytes) or request_headers["Accept"] != "application/json"
        with progress.waiting(f"waiting for {endpoint.address} ..."):
            connection, addresses = _connect(
                endpoint, LONG_TIMEOUT if is_bulk else endpoint.timeout
            )
            write_sent = method != "GET"
            connection.request(method, path, data, request_headers)
            response = connection.getresponse()
            response_headers = {name.lower(): value for name, value in response.headers.items()}
            content_type = response_headers.get("content-type")
            is_download = content_type == request_headers["Accept"] != "application/json"
            # With a limit, a download that is too long or breaks off could seem to be complete.
            raw_body = response.read(None if is_download else MAX_RESPONSE_BYTES)
        if is_download:
            value: Any = raw_body
        else:
            value = json.loads(raw_body) if raw_body else None
        answer = ApiResponse(response.status, value, response.headers.get("ETag"), response_headers)
    except ssl.SSLCertVerificationError as error:
        raise Unreachable(
            f"cannot verify the certificate of {endpoint.address} ({error.verify_message}); for a "
            "private CA, use `smartgw login --ca FILE` or set SSL_CERT_FILE"
        ) from None
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise _explain_failure(endpoint, error, write_sent=write_sent) from None
    finally:
        if connection is not None:
            connection.close()
    if not isinstance(value, dict | bytes | None):
        raise Unreachable(
            f"{endpoint.address} returned an unexpected response for {path} (status "
            f"{response.status}); pass a gateway's internal listener with --endpoint HOST:PORT"
        )
    if answer.status == 401 and endpoint.context:
        raise CommandError(
            f"{endpoint.address} rejected the token, which may be expired or revoked; log in again "
            f"with: {shell(t'smartgw login {endpoint.address} --name {endpoint.context}')}"
        )
    if answer.status != 401 or endpoint.token is not None:
        return answer, None
    token = credentials.load_operator_token(
        response_headers.get("www-authenticate", ""), nonce, addresses
    )
    return answer, None if token is None else ApiEndpoint(
        addresses.address, token, endpoint.timeout
    )


def _explain_failure(endpoint: ApiEndpoint, error: Exception, *, write_sent: bool) -> Unreachable:
    """Return the error for a request that got no usable response, with advice that fits."""
    reason = error.strerror if isinstance(error, OSError) and error.strerror else error
    if write_sent and not isinstance(error, ValueError):
        return Unreachable(
            (
                f"{endpoint.address} did not respond ({reason}); the change may still have "
                "been applied, so check the current state or retry"
            ),
            changed=True,
        )
    fix = (
        "run `smartgw login https://api.DOMAIN`, start a gateway on this machine, or pass "
        "its internal listener with --endpoint HOST:PORT"
    )
    if "UNRECOGNIZED_NAME" in str(reason):
        fix = (
            "the server has no certificate for this name, so check the URL, or run "
            "`smartgw certs` on a gateway to see whether it is still being ordered"
        )
    elif endpoint.context:
        fix = f"this is context {endpoint.context}, see smartgw login list"
    elif endpoint.address.startswith("https://"):
        fix = "check the URL, which is usually https://api.DOMAIN, and its DNS record"
    elif not system.IS_LINUX:
        fix = "connect to your installation with: smartgw login URL"
    elif _is_this_machine(endpoint):
        fix = "to see why, run: smartgw status"
    return Unreachable(
        f"cannot reach a gateway at {endpoint.address} ({reason}); {fix}", reason=NO_CONNECTION
    )


def _connect(
    endpoint: ApiEndpoint, timeout: float
) -> tuple[http.client.HTTPConnection, ConnectionAddresses]:
    """Open a direct connection to the gateway, bypassing any HTTP proxy."""
    address = endpoint.address
    url = split_url(address if "://" in address else f"http://{address}", allow_zone=True)
    if url is None or url.path not in ("", "/") or not url.has_valid_port:
        raise ValueError("expected HOST:PORT or an http:// or https:// URL")
    tls, host, port = url.scheme == "https", url.host, url.port
    sock = endpoint.connect(timeout) if endpoint.connect else _open_socket(host, port, timeout)
    try:
        addresses = ConnectionAddresses(sock.getsockname()[0], *sock.getpeername()[:2])
        if (
            endpoint.token is not None
            and not tls
            and credentials.would_expose_token(host, addresses)
        ):
            raise CommandError(
                f"refusing to send a token over plain HTTP: {host} resolves to the public address "
                f"{addresses.host}; use https://, or pass the IP address directly"
            )
        if tls and endpoint.connect is None:
            context = verified_tls(cadata=endpoint.ca)
            sock = context.wrap_socket(sock, server_hostname=host)
    except BaseException:
        sock.close()
        raise
    connection = http.client.HTTPConnection(host, port, timeout=timeout)
    connection.sock = sock
    return connection, addresses


def _open_socket(host: str, port: int, timeout: float) -> socket.socket:
    if re.fullmatch(r"(?:.*\.)?localhost\.?", host, re.IGNORECASE):
        # Never resolve localhost through DNS (RFC 6761 6.3). Don't try ::1 either, because another
        # user's program could be listening on the same port there.
        host = "127.0.0.1"
    return socket.create_connection((host, port), timeout)


def response_body(answer: ApiResponse, expected: Sequence[int] = (200,)) -> Any:
    """Return the body of a successful response, or raise CommandError with the API error."""
    if answer.status in expected:
        return answer.body
    if answer.status == 401:
        raise CommandError(
            "the gateway requires an API token, and yours is missing, invalid or expired; use sudo "
            "on the gateway's own machine, or else run `smartgw login` or pass --token-file"
        )
    if answer.detail("reason") == "needs_force":
        raise CommandError("nothing was changed; to accept these effects, add --force")
    raise CommandError(answer.error, reason=answer.detail("reason") or "")


# ---- the client ----


class ApiClient:
    """A client for a gateway's API.

    Methods that return a response body raise CommandError with the gateway's message if the request
    fails. Their `name` argument is the ID that the user typed, and is used to suggest a similar ID
    after a 404.

    `get`, `post`, `put` and `pages` take a path as the API reference writes it, and a keyword for
    each placeholder. The type of their result then follows from the path, unless that is computed:

        api.get("/api/v3/apps/{app_id}/routes", app_id="shop", query={"limit": 10})
    """

    def __init__(self, gateway: ApiEndpoint) -> None:
        self.gateway = gateway
        self._last_warnings: list[str] = []

    def with_timeout(self, seconds: float) -> ApiClient:
        """Return a client for the same gateway with a different timeout."""
        return ApiClient(replace(self.gateway, timeout=seconds))

    def request(
        self,
        method: str,
        path: str,
        body: Body = None,
        headers: Mapping[str, str] | None = None,
        *,
        intended: str = "",
    ) -> ApiResponse:
        """Send a request, print its warnings, and return the response, regardless of its status.

        Warnings with the code `intended` only repeat what the user asked for, and are omitted
        unless they need confirmation.

        Raises:
            Unreachable: The gateway did not respond, or the connection was lost during a write.
        """
        answer = send_api_request(self.gateway, method, path, body, headers)
        if method != "GET":
            lines = [
                f"warning: {warning['message']}"
                for warning in answer.warnings
                if warning["code"] != intended or "needs_force" in warning
            ]
            # A confirmed write repeats the warnings that the user has just read.
            report((line for line in lines if line not in self._last_warnings), sys.stderr)
            self._last_warnings = lines
        return answer

    def result(self, answer: ApiResponse, *, name: str | None = None) -> Any:
        """Return the body of a successful response."""
        reason = answer.detail("reason")
        if name is not None and answer.status == 404:
            if reason in _LIST_ENDPOINTS:
                raise CommandError(answer.error + self.name_advice(reason, name))
            # Only a resource's own command reports the other reasons, and it has a `list` action.
            is_unknown_name = str(reason).startswith("unknown_")
            hint = "; use `list` to see the names" if is_unknown_name else ""
            raise CommandError(answer.error + hint)
        return response_body(answer, (200, 201, 204))

    @property
    def get(self) -> Get:
        """Read a resource."""
        return self._get

    @property
    def post(self) -> Post:
        return self._post

    @property
    def put(self) -> Put:
        return self._put

    @property
    def pages(self) -> Pages:
        """Yield the pages of a list."""
        return self._pages

    def _get(self, path: str, *, query: Query = None, name: str | None = None, **ids: str) -> Any:
        return self.result(self.request("GET", _target(path, ids, query)), name=name)

    def _post(
        self,
        path: str,
        body: Body = None,
        *,
        query: Query = None,
        name: str | None = None,
        **ids: str,
    ) -> Any:
        return self.result(self.request("POST", _target(path, ids, query), body), name=name)

    def _put(
        self, path: str, body: Body, *, query: Query = None, name: str | None = None, **ids: str
    ) -> Any:
        return self.result(self.request("PUT", _target(path, ids, query), body), name=name)

    def _pages(
        self,
        path: str,
        filters: Mapping[str, str] | None = None,
        *,
        name: str | None = None,
        **ids: str,
    ) -> Iterator[Any]:
        cursor: str | None = ""
        while cursor is not None:
            query = {"limit": LIST_PAGE_SIZE, **(filters or {}), "cursor": cursor}
            page = self._get(path, query=query, name=name, **ids)
            yield page
            cursor = page["next_cursor"]

    def download(self, path: str, media_type: str, *, name: str | None = None) -> bytes:
        """Read a resource in a format other than JSON."""
        answer = self.request("GET", path, headers={"Accept": media_type})
        content: bytes = self.result(answer, name=name)
        return content

    def delete(self, path: str, *, name: str | None = None, force: bool = False) -> Any:
        return self.result(self.send_delete(path, force=force), name=name)

    def send_delete(self, path: str, *, force: bool = False) -> ApiResponse:
        """Delete a resource. If that needs confirmation, ask on the terminal unless forced."""
        forced_path = f"{path}{'&' if '?' in path else '?'}force=true"
        answer = self.request("DELETE", forced_path if force else path)
        if (
            answer.detail("reason") == "needs_force"
            and sys.stderr.isatty()
            and confirm("Continue?")
        ):
            answer = self.request("DELETE", forced_path)
        return answer

    def create(self, path: str, body: Body) -> ApiResponse:
        """Create a resource. The response status is 412 if it already exists."""
        return self.request("PUT", path, body, {"If-None-Match": "*"})

    def update(
        self,
        path: str,
        change: Callable[[Mapping[str, Any]], Mapping[str, Any]],
        *,
        create: bool = False,
        query: str = "",
        name: str | None = None,
    ) -> ApiResponse:
        """Change some fields of a resource. Starts over if someone else changes it in between.

        Args:
            path: The path of the resource.
            change: Returns the fields to replace, given the current body. A field whose value is
                `OMITTED` is left out of the write.
            create: Whether to create a missing resource, for which `change` gets an empty body.
            query: The query string of the write, including "?".
            name: The ID that the user typed.
        """
        for attempt in range(UPDATE_ATTEMPTS):
            time.sleep(random.uniform(0, 0.05 * attempt))
            current = self.request("GET", path)
            is_new = create and current.status == 404
            before = {} if is_new else self.result(current, name=name)
            condition = {"If-None-Match": "*"} if is_new else {"If-Match": str(current.etag)}
            fields = {**before, **change(before)}
            body = {field: value for field, value in fields.items() if value is not OMITTED}
            answer = self.request("PUT", path + query, body, condition)
            if answer.status != 412:
                break
        if answer.status != 200:
            return answer
        shown = [field for field in before if field not in _DERIVED_FIELDS]
        lines = [
            line
            for field in shown
            for line in diff_lines(field, before[field], answer.body.get(field), "null -> ")
        ]
        return replace(answer, changes=lines or ["nothing to change"])

    def list_all(
        self, path: str, key: str, filters: Mapping[str, str] | None = None
    ) -> dict[str, Any]:
        """Fetch all pages of a list and return their items under `key`, plus `age_seconds`."""
        pages = list(self.pages(path, filters))
        items = [item for page in pages for item in page[key]]
        return {key: items, "age_seconds": pages[-1]["age_seconds"]}

    def may_list(self, path: str, filters: Mapping[str, str] | None = None) -> bool:
        """Return whether the token has the permission to read a list."""
        query = urlencode({**(filters or {}), "limit": 1})
        return self.request("GET", f"{path}?{query}").status != 403

    def visible_items(self, path: str, key: str) -> list[Any]:
        """Return all items of a list, or none if the token may not read it."""
        return self.list_all(path, key)[key] if self.may_list(path) else []

    def names(self, reason: str) -> Iterator[str]:
        """Yield the existing names of the resource type that a 404 `reason` refers to."""
        path, key, id_field, _ = _LIST_ENDPOINTS[reason]
        return (str(item[id_field]) for page in self.pages(path) for item in page[key])

    def name_advice(self, reason: str, typed: str) -> str:
        """Return a suffix for a 404 with this `reason`: a similar name, or how to list them."""
        *_, command = _LIST_ENDPOINTS[reason]
        return suggestion(typed, self.names(reason)) or f"; see: smartgw {command}"

    def app_hostnames(self) -> Iterator[tuple[str, list[str]]]:
        """Yield the apps that the token may list, with their hostnames."""
        with suppress(CommandError):
            for page in self.pages("/api/v3/apps"):
                for app in page["apps"]:
                    yield app["app_id"], app["served"]

    def is_tenant(self) -> bool:
        """Return whether the token is scoped to tenants."""
        response = self.request("GET", "/api/v3/whoami")
        return response.status == 200 and response.body["tenants"] is not None

    def owner_of(self, app_id: str) -> str | None:
        """Return the cluster that owns an app, or None if that is unknown."""
        return self.get("/api/v3/discovery/owner", query={"app": app_id})["owner"]


def connect(args: argparse.Namespace, *, exact: bool = False) -> ApiClient:
    """Return a client for the gateway that the command line selects. See `select_gateway`."""
    return ApiClient(select_gateway(args, exact=exact))


def segment(text: str) -> str:
    """Return `text` escaped as one segment of a URL path."""
    return quote(text, safe="")


def _target(path: str, ids: Mapping[str, str], query: Query) -> str:
    """Fill in the placeholders of a path, and append its query string."""
    if ids:
        path = path.format_map({name: segment(value) for name, value in ids.items()})
    return f"{path}?{urlencode(query)}" if query else path


def suggestion(typed: str, names: Iterable[str]) -> str:
    """Return a "did you mean" suffix for `typed`, or "" if the names cannot be fetched."""
    try:
        return did_you_mean(typed, islice(names, MAX_NAMES))
    except CommandError:
        return ""


def print_list(args: argparse.Namespace, listing: Mapping[str, Any], lines: Iterable[str]) -> int:
    """Print the result of `list_all`, with a warning if it may be stale, and return 0."""
    age = listing["age_seconds"]
    warning = [f"NATS is unavailable; this data is from {age:.0f} s ago"] if age >= 1 else []
    return print_result(args, listing, [*warning, *lines])


def _is_this_machine(endpoint: ApiEndpoint) -> bool:
    """Return whether the gateway is the one that `init` or `join` set up on this machine."""
    directory = local_gateway.machine_directory()
    try:
        return local_gateway.machine_address(directory, DEFAULT_ENDPOINT) == endpoint.address
    except CommandError:
        return False


def query_gateways(
    gateways: Sequence[ApiEndpoint], query: Callable[[ApiEndpoint], Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Query all gateways concurrently.

    Returns:
        One dict per gateway, with its `endpoint` and either the query result or an `error`,
        which may come with a `reason`.
    """
    futures = [Future[Mapping[str, Any]]() for _ in gateways]
    slots = threading.Semaphore(MAX_CONCURRENT)

    def run_query(future: Future[Mapping[str, Any]], gateway: ApiEndpoint) -> None:
        try:
            with slots:
                future.set_result(query(gateway))
        except CommandError as error:
            reason = {"reason": error.reason} if error.reason else {}
            future.set_result({"error": str(error), **reason})
        except BaseException as error:
            future.set_exception(error)

    for future, gateway in zip(futures, gateways, strict=True):
        # Use daemon threads so that Ctrl-C exits without waiting for pending queries.
        threading.Thread(target=run_query, args=(future, gateway), daemon=True).start()
    return [
        {"endpoint": gateway.relay_to or gateway.address, **future.result()}
        for future, gateway in zip(futures, gateways, strict=True)
    ]


def report_failed_gateways(command: str, results: Sequence[Mapping[str, Any]]) -> int:
    """Report the gateways that did not respond, and return the exit code."""
    failed = [gateway for gateway in results if "error" in gateway]
    # If every gateway returned the same error, the request is at fault, so report it once.
    if len(failed) == len(results) and len({gateway["error"] for gateway in failed}) == 1:
        print_error(f"smartgw {command}", failed[0]["error"])
        return 1
    for gateway in failed:
        # Drop the hint about --endpoint, because the user did not select these gateways.
        address, error = gateway["endpoint"], gateway["error"].partition("; ")[0]
        print_error(f"smartgw {command}", error if address in error else f"{address}: {error}")
    return 1 if failed else 0
