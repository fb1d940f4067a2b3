"""Calls the API of running gateways for commands.

A demo has several gateways. Facts that they share are requested from the first one that responds,
others from all. Gateways that do not respond are reported, and the exit code is 1 (12.4).
"""

import argparse
import http.client
import json
import os
import re
import secrets
import socket
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from smartgw.cli import credentials, local_gateway, progress
from smartgw.cli.credentials import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE, Reached
from smartgw.cli.errors import CommandError
from smartgw.cli.operator_proof import NONCE_FIELD
from smartgw.cli.output import complain, print_result
from smartgw.cli.parser import JSON, Argument, Command, Handler, argument
from smartgw.cli.suggest import did_you_mean

DEFAULT_ENDPOINT = "127.0.0.1:9080"
DEMO_FOLDER = Path(".demo")
ENDPOINT_VARIABLE = "SMARTGW_ENDPOINT"
TIMEOUT = 10.0
LONG_TIMEOUT = 120.0
"""For a body that is not JSON: a zone of 100,000 records takes ten seconds to be read."""
MAX_ANSWER = 512 << 20
PAGE = 1000
MAX_CONCURRENT = 8
"""Gateways that a command queries at the same time."""
MAX_NAMES = 20_000
"""Names that are searched for a suggestion, which takes up to half a second."""
_LISTS = {
    "unknown_app": ("/api/v3/apps", "apps", "app_id"),
    "unknown_host": ("/api/v3/hosts", "hosts", "host_id"),
    "unknown_enrollment": ("/api/v3/enrollments", "enrollments", "host_id"),
    "unknown_key": ("/api/v3/keys", "keys", "id"),
    "unknown_zone": ("/api/v3/dns/zones", "zones", "zone"),
}
"""For the reason of a 404: the path, field and ID field of the list that has the valid names."""
_RELAYED = re.compile(r"/api/v3/(?:status|explain|requests|hosts(?:/[^/?]+)?)(?:\?.*)?")
"""The operations that a gateway can run on another gateway."""
_ADDRESS = re.compile(
    r"(?:(?P<scheme>https?)://)?(?P<host>[\w.-]+|\[[0-9a-f:.]+(?:%[\w.-]+)?\])(?::(?P<port>\d{1,5}))?/?",
    re.ASCII | re.IGNORECASE,
)
WHERE = f"""\
The gateway is the one of --endpoint, else ${ENDPOINT_VARIABLE}, else those of a demo that runs in
--dir, else the one on this machine. The token is that of --token-file or --token, else
${TOKEN_VARIABLE} or ${TOKEN_FILE_VARIABLE}. A demo has a token of its own and is shown no other.
Without any token it is the one that the gateway made for the operator of its machine, in a file
that its own user and root can read.
"""

Body = Mapping[str, object] | bytes | None
"""What is sent: JSON, or bytes whose Content-Type is among the fields."""


class Unreachable(CommandError):
    """There was no response of a gateway. The message has a remedy.

    `changed`: a change was sent, and may have been applied.
    """

    def __init__(self, text: str, *, changed: bool = False) -> None:
        super().__init__(text)
        self.changed = changed


@dataclass(frozen=True, slots=True)
class ApiEndpoint:
    """A gateway: `host:port` or a URL, and a token if one is known.

    `timeout` is in seconds. Large answers have more. With `relay_to`, the gateway at `address`
    forwards questions about hosts and requests to that `cluster/gateway`. `name` is the
    `cluster/gateway` that answers, if it is known.
    """

    address: str
    token: str | None = field(default=None, repr=False)
    timeout: float = TIMEOUT
    relay_to: str = ""
    name: str = ""


@dataclass(frozen=True, slots=True)
class ApiAnswer:
    """The response of a gateway.

    Attributes:
        body: the parsed JSON, None without a body, or bytes of another requested media type.
        fields: header fields with lower-case names.
    """

    status: int
    body: Any
    etag: str | None
    fields: Mapping[str, str] = field(default_factory=dict)

    @property
    def error(self) -> str:
        """The message of an error, with all faults."""
        error = self.body.get("error", {}) if isinstance(self.body, dict) else {}
        if faults := error.get("faults"):
            told = ((each.get("pointer") or "the body", each.get("message")) for each in faults)
            return "; ".join(f"{where}: {why}" for where, why in told)
        return str(error.get("message") or f"the gateway answered {self.status}")

    def detail(self, name: str) -> Any:
        """Return another member of an error, or None."""
        error = self.body.get("error") if isinstance(self.body, dict) else None
        return error.get(name) if isinstance(error, dict) else None


# ---- which gateways ----


GATEWAY = (
    argument("--endpoint", metavar="HOST:PORT", help="the gateway's internal listener, or a URL"),
    argument("--token-file", metavar="FILE", type=Path, help="file with the token of a service"),
    argument("--token", metavar="TOKEN", help="the token itself; other users may see it in `ps`"),
    argument(
        "--dir",
        metavar="DIR",
        type=Path,
        help=f"the folder of the demo (default: {DEMO_FOLDER})",
    ),
    JSON,
)
"""The options that name a gateway."""


def action(text: str, *arguments: Argument, run: Handler | None = None) -> Command:
    """Return an action of a command. The command's options are also allowed after its name."""
    # What stands before the name of the action counts, unless it is given again.
    again = (argument(*flags, **settings, default=argparse.SUPPRESS) for flags, settings in GATEWAY)
    return Command(help=text, epilog=WHERE, arguments=(*arguments, *again), run=run)


def endpoints(
    args: argparse.Namespace, role: str = "service", *, exact: bool = False
) -> list[ApiEndpoint]:
    """Return the requested gateways with their tokens. For a demo, `role` selects the token.

    `exact`: the result depends on the gateway or its cluster, so the command must not pick one of
    several local gateways.

    Raises CommandError.
    """
    folder = args.dir or DEMO_FOLDER
    demo = credentials.demo(folder, named=args.dir is not None)
    token = credentials.named(args)
    if named := args.endpoint or os.environ.get(ENDPOINT_VARIABLE):
        if "@" in named:
            raise CommandError(
                "the address of a gateway holds no name and password; give a token with "
                "--token-file"
            )
        if token is None and named in demo.addresses:
            token = demo.tokens.get(role)
        return [ApiEndpoint(named, token)]
    if demo.addresses:
        if token not in demo.tokens.values():
            # Not the demo's own, so nothing for an address that it names.
            if option := credentials.given_by(args):
                raise CommandError(
                    f"{option} is for the gateway that --endpoint names; those of {folder} have a "
                    "token of their own"
                )
            token = demo.tokens.get(role)
        return [ApiEndpoint(address, token) for address in demo.addresses]
    if args.dir is not None:
        # Rather nothing than a change at a gateway that was not meant.
        raise CommandError(f"{args.dir}: no demo is described there; name its folder with --dir")
    return [ApiEndpoint(local_gateway.find(DEFAULT_ENDPOINT, exact=exact), token)]


# ---- one request ----


def ask(
    endpoint: ApiEndpoint,
    method: str,
    path: str,
    body: Body = None,
    fields: Mapping[str, str] | None = None,
) -> ApiAnswer:
    """Send a request. If a token is needed and none is known, use the operator's.

    Raises Unreachable without a response of a gateway.
    """
    if endpoint.relay_to and _RELAYED.fullmatch(path):
        path += ("&" if "?" in path else "?") + urlencode({"gateway": endpoint.relay_to})
    answer, proven = _ask(endpoint, method, path, body, fields or {})
    return answer if proven is None else _ask(proven, method, path, body, fields or {})[0]


def _ask(
    endpoint: ApiEndpoint,
    method: str,
    path: str,
    body: Body,
    fields: Mapping[str, str],
) -> tuple[ApiAnswer, ApiEndpoint | None]:
    """Return the response.

    For a 401, also return the gateway with the operator's token, if that is available.
    """
    sent = {"Accept": "application/json", **fields}
    data = None
    if isinstance(body, bytes):
        data = body
    elif body is not None:
        data = json.dumps(body).encode()
        sent["Content-Type"] = "application/json"
    nonce = secrets.token_urlsafe(16)
    sent |= (
        {NONCE_FIELD: nonce}
        if endpoint.token is None
        else {"Authorization": f"Bearer {endpoint.token}"}
    )
    connection = None
    left = False
    try:
        long = isinstance(body, bytes) or sent["Accept"] != "application/json"
        with progress.waiting(f"waiting for {endpoint.address} ..."):
            connection, reached = _connect(endpoint, LONG_TIMEOUT if long else endpoint.timeout)
            left = method != "GET"
            connection.request(method, path, data, sent)
            response = connection.getresponse()
            text = response.read(MAX_ANSWER)
        told = {name.lower(): value for name, value in response.headers.items()}
        wanted = sent["Accept"]
        if wanted != "application/json" and told.get("content-type") == wanted:
            value: Any = text
        else:
            value = json.loads(text) if text else None
        answer = ApiAnswer(response.status, value, response.headers.get("ETag"), told)
    except (OSError, ValueError, http.client.HTTPException) as error:
        reason = error.strerror if isinstance(error, OSError) and error.strerror else error
        if left and not isinstance(error, ValueError):
            raise Unreachable(
                f"{endpoint.address} did not answer ({reason}); the change may be made all the "
                "same: look, or make it again",
                changed=True,
            ) from None
        raise Unreachable(
            f"no gateway answers at {endpoint.address} ({reason}); "
            "start one, or name its internal listener with --endpoint HOST:PORT"
        ) from None
    finally:
        if connection is not None:
            connection.close()
    if not isinstance(value, dict | bytes | None):
        raise Unreachable(
            f"{endpoint.address} answered {path} with {response.status}; "
            "name the internal listener of a gateway with --endpoint HOST:PORT"
        )
    if answer.status != 401 or endpoint.token is not None:
        return answer, None
    token = credentials.of_operator(told.get("www-authenticate", ""), nonce, reached)
    return answer, None if token is None else ApiEndpoint(reached.address, token, endpoint.timeout)


def _connect(endpoint: ApiEndpoint, timeout: float) -> tuple[http.client.HTTPConnection, Reached]:
    """Connect without sending anything, and without a proxy."""
    found = _ADDRESS.fullmatch(endpoint.address)
    if found is None or int(found["port"] or 80) not in range(1, 65_536):
        raise ValueError("write HOST:PORT, or http:// or https:// and a host")
    tls = (found["scheme"] or "").lower() == "https"
    host = found["host"].strip("[]")
    port = int(found["port"] or (443 if tls else 80))
    sock = _open(host, port, timeout)
    try:
        reached = Reached(sock.getsockname()[0], *sock.getpeername()[:2])
        if endpoint.token is not None and not tls and credentials.is_readable(host, reached):
            raise CommandError(
                f"{host} leads to {reached.host}, a public address, and no token is shown there "
                "over plain HTTP; write https://, or the address itself"
            )
        if tls:
            sock = ssl.create_default_context().wrap_socket(sock, server_hostname=host)
    except BaseException:
        sock.close()
        raise
    connection = http.client.HTTPConnection(host, port, timeout=timeout)
    connection.sock = sock
    return connection, reached


def _open(host: str, port: int, timeout: float) -> socket.socket:
    if re.fullmatch(r"(?:.*\.)?localhost\.?", host, re.IGNORECASE):
        # RFC 6761 6.3: no DNS is asked for this machine. Nor is ::1, where another user's program
        # may have the same port; whoever means that writes it.
        host = "127.0.0.1"
    return socket.create_connection((host, port), timeout)


def done(answer: ApiAnswer, expected: Sequence[int] = (200,)) -> Any:
    """Return the body of a successful response. Raises CommandError with the gateway's message."""
    if answer.status in expected:
        return answer.body
    if answer.status == 401:
        raise CommandError(
            "the gateway wants the token of a service: name its file with --token-file, or run "
            "this as the gateway's own user on its machine"
        )
    raise CommandError(answer.error)


# ---- several gateways ----


class ApiClient:
    """Calls the API on the first of several gateways that responds.

    Methods that return a response body raise CommandError with the gateway's message unless the
    request succeeds. Their `name` is the ID that the user typed: if it is unknown, the error
    suggests a similar one.

    Attributes:
        gateways: The gateways, in the order in which they are tried.
        responder: The gateway that sent the last response.
    """

    def __init__(self, *gateways: ApiEndpoint) -> None:
        self.gateways = gateways
        self.responder = gateways[0]

    def with_timeout(self, seconds: float) -> "ApiClient":
        """Return a client for the same gateways with another timeout."""
        return ApiClient(*(replace(gateway, timeout=seconds) for gateway in self.gateways))

    def request(
        self, method: str, path: str, body: Body = None, headers: Mapping[str, str] | None = None
    ) -> ApiAnswer:
        """Return the response, whatever its status.

        Raises:
            Unreachable: No gateway responds, or a connection ended during a write.
        """
        *others, last = self.gateways
        for gateway in others:
            self.responder = gateway
            try:
                return ask(gateway, method, path, body, headers)
            except Unreachable as error:
                if error.changed:
                    raise
        self.responder = last
        return ask(last, method, path, body, headers)

    def result(self, answer: ApiAnswer, *, name: str | None = None) -> Any:
        """Return the body of a successful response."""
        reason = answer.detail("reason")
        if name is not None and answer.status == 404 and reason in _LISTS:
            raise CommandError(answer.error + suggestion(name, self.names(reason)))
        return done(answer, (200, 201, 204))

    def get(
        self, path: str, *, headers: Mapping[str, str] | None = None, name: str | None = None
    ) -> Any:
        return self.result(self.request("GET", path, headers=headers), name=name)

    def post(self, path: str, body: Body = None, *, name: str | None = None) -> Any:
        return self.result(self.request("POST", path, body), name=name)

    def put(self, path: str, body: Body, *, name: str | None = None) -> Any:
        return self.result(self.request("PUT", path, body), name=name)

    def delete(self, path: str, *, name: str | None = None) -> Any:
        return self.result(self.request("DELETE", path), name=name)

    def create(self, path: str, body: Body) -> ApiAnswer:
        """Write a resource unless it exists, in which case the status is 412."""
        return self.request("PUT", path, body, {"If-None-Match": "*"})

    def update(
        self,
        path: str,
        change: Callable[[Mapping[str, Any]], Body],
        *,
        create: bool = False,
        query: str = "",
        name: str | None = None,
    ) -> ApiAnswer:
        """Read a resource and write it back, unless someone else has changed it in between.

        Args:
            path: The path of the resource.
            change: Returns the new body, given the current one.
            create: Whether to create a missing resource, for which `change` gets an empty body.
            query: The query string of the write, including "?".
            name: The ID that the user typed.
        """
        read = self.request("GET", path)
        gateway = self.responder
        if create and read.status == 404:
            return ask(gateway, "PUT", path + query, change({}), {"If-None-Match": "*"})
        body = change(self.result(read, name=name))
        return ask(gateway, "PUT", path + query, body, {"If-Match": str(read.etag)})

    def pages(
        self, path: str, filters: Mapping[str, str] | None = None, *, name: str | None = None
    ) -> Iterator[Any]:
        """Yield the pages of a list."""
        cursor: str | None = ""
        while cursor is not None:
            query = urlencode({"limit": PAGE, **(filters or {}), "cursor": cursor})
            page = self.get(f"{path}?{query}", name=name)
            yield page
            cursor = page["next_cursor"]

    def list_all(
        self, path: str, key: str, filters: Mapping[str, str] | None = None
    ) -> dict[str, Any]:
        """Return the items of all pages under `key`, and the age of the last page."""
        pages = list(self.pages(path, filters))
        items = [item for page in pages for item in page[key]]
        return {key: items, "age_seconds": pages[-1]["age_seconds"]}

    def names(self, reason: str) -> Iterator[str]:
        """Yield the valid names for a request that failed with 404 and this reason."""
        path, key, id_field = _LISTS[reason]
        return (str(item[id_field]) for page in self.pages(path) for item in page[key])

    def app_hostnames(self) -> Iterator[tuple[str, list[str]]]:
        """Yield all registered apps and the first thousand announced apps, with their hostnames.

        Apps that the token may not list are left out.
        """
        registered = set()
        with suppress(CommandError):
            for page in self.pages("/api/v3/apps"):
                for app in page["apps"]:
                    registered.add(app["app_id"])
                    yield app["app_id"], app["served"]
        with suppress(CommandError):
            status = self.get("/api/v3/status")
            domains = status.get("gateway", {}).get("base_domains", ())
            for app in status["apps"]["shown"]:
                if app["app_id"] not in registered:
                    yield app["app_id"], [f"{app['app_id']}.{domain}" for domain in domains]

    def owner_of(self, app_id: str) -> str | None:
        """Return the cluster that owns an app, or None if that is unknown."""
        owner = self.get(f"/api/v3/discovery/owner?{urlencode({'app': app_id})}")["owner"]
        return None if owner is None else str(owner)

    def report_absent(self, command: str) -> int:
        """Report the gateways that do not respond although one has. Return the exit code."""
        if len(self.gateways) == 1:
            return 0
        return name_silent(
            command, ask_each(self.gateways, lambda one: ApiClient(one).get("/healthz"))
        )


def connect(args: argparse.Namespace, role: str = "service", *, exact: bool = False) -> ApiClient:
    """Return a client for the gateways that a command line names. See `endpoints`."""
    return ApiClient(*endpoints(args, role, exact=exact))


def segment(text: str) -> str:
    """Return `text` escaped as one segment of a URL path."""
    return quote(text, safe="")


def suggestion(typed: str, names: Iterable[str]) -> str:
    """Return the end of an error about `typed`, or "" if the names cannot be fetched."""
    try:
        return did_you_mean(typed, islice(names, MAX_NAMES))
    except CommandError:
        return ""


def print_list(args: argparse.Namespace, found: Mapping[str, Any], lines: Iterable[str]) -> int:
    """Print a result of `list_all`, after a warning if it may be outdated. Return 0."""
    age = found["age_seconds"]
    warning = [f"the bus is away; this is as of {age:.0f} s ago"] if age >= 1 else []
    return print_result(args, found, [*warning, *lines])


def ask_each(
    gateways: Sequence[ApiEndpoint], question: Callable[[ApiEndpoint], Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Ask all gateways at the same time.

    Each result has its `endpoint`, and the facts or an `error`.
    """
    futures = [Future[Mapping[str, Any]]() for _ in gateways]
    slots = threading.Semaphore(MAX_CONCURRENT)

    def wait_for(future: Future[Mapping[str, Any]], gateway: ApiEndpoint) -> None:
        try:
            with slots:
                future.set_result(question(gateway))
        except CommandError as error:
            future.set_result({"error": str(error)})
        except BaseException as error:
            future.set_exception(error)

    for future, gateway in zip(futures, gateways, strict=True):
        # Whoever presses Ctrl-C does not wait for them.
        threading.Thread(target=wait_for, args=(future, gateway), daemon=True).start()
    return [
        {"endpoint": gateway.relay_to or gateway.address, **future.result()}
        for future, gateway in zip(futures, gateways, strict=True)
    ]


def name_silent(command: str, found: Sequence[Mapping[str, Any]]) -> int:
    """Report the gateways that did not respond. Return the exit code."""
    failed = [gateway for gateway in found if "error" in gateway]
    # What all refuse with the same words is about the question.
    if len(failed) == len(found) and len({gateway["error"] for gateway in failed}) == 1:
        complain(f"smartgw {command}", failed[0]["error"])
        return 1
    for gateway in failed:
        # What is wrong is enough: nobody has named a gateway, so nobody has to name another.
        address, error = gateway["endpoint"], gateway["error"].partition("; ")[0]
        complain(f"smartgw {command}", error if address in error else f"{address}: {error}")
    return 1 if failed else 0
