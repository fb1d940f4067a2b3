"""A cluster for black-box tests, with a real nats-server and real gateway processes.

Hosts run in the test process as scripted upstreams (tests/support/upstreams.py) that use the SDK's
challenge responder and wire format. `Sidecar` runs the real `smartgw host --raw`. Everything
listens on loopback and exits with the test process.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import http.client
import json
import os
import re
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from smartgw.base.settings import core
from smartgw.cli.client import ApiEndpoint, Unreachable, _send_once
from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.messages import Description, Message, MessageKind, encode
from tests.support.raw_http import Downstream, RawResponse
from tests.support.servers import WAIT_TIMEOUT, Nats, Server, free_port, poll_interval
from tests.support.upstreams import Script, Upstream, serve

BASE_DOMAIN = "smart-app.test"
# Browsers resolve names under .localhost by themselves.
BROWSER_DOMAIN = "smart-app.localhost"
MakeHost = Callable[..., "Host"]
# Routing table updates are batched, so a verified host is routed after this delay (plus a margin).
TABLE_UPDATE_DELAY = 0.025
Config = Mapping[str, Mapping[str, object] | object]
# Longer timeouts, so that a busy machine is not mistaken for a host or Redis failure.
_EXTENDED_TIMEOUTS = {
    "upstream": {"connect_timeout": 10.0, "challenge_timeout": 10.0},
    "redis": {"timeout": 1.0},
}
DEFAULT_TIMEOUTS: Config = {
    section: {name: getattr(defaults, name) for name in _EXTENDED_TIMEOUTS[section]}
    for section, defaults in (
        ("upstream", core.UpstreamConfig()),
        ("redis", core.RedisConfig()),
    )
}
"""The production defaults of the timeouts that tests extend, for tests that measure them."""


def wait_until(
    condition: Callable[[], object],
    timeout: float = WAIT_TIMEOUT,
    description: str | Callable[[], object] = "",
) -> None:
    """Poll until `condition()` is true.

    Raises:
        TimeoutError: with `description`, or with its result if it is callable.
    """
    started_at = time.monotonic()
    while not condition():
        if time.monotonic() > started_at + timeout:
            detail = description() if callable(description) else description
            raise TimeoutError(f"not within {timeout} s: {detail or condition}")
        time.sleep(poll_interval(started_at))


def toml(value: object) -> str:
    """Serialize a string, bool, number, list or table as TOML."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key} = {toml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(toml(item) for item in value) + "]"
    return json.dumps(value)


def identity_of(name: str) -> Identity:
    """Derive a key from a name, so that failures are reproducible."""
    return Identity.from_seed(hashlib.sha256(f"test host {name}".encode()).digest())


def seed_file(path: Path, name: str) -> Path:
    """Write the seed of `identity_of(name)` to a key file for the CLI."""
    seed = hashlib.sha256(f"test host {name}".encode()).digest()
    text = base64.urlsafe_b64encode(seed).decode().rstrip("=")
    path.touch(mode=0o600)
    path.write_text(f"smartgw-seed:{text}\n")
    return path


def operator_token(endpoint: ApiEndpoint) -> str | None:
    """Return the operator token that the CLI would use for a local gateway, if any."""
    _, authenticated = _send_once(ApiEndpoint(endpoint.address), "GET", "/api/v3/status", None, {})
    return None if authenticated is None else authenticated.token


class Publisher:
    """Publishes to NATS over a blocking socket, without an event loop or retries."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT)
        self._socket.settimeout(None)
        self._lock = threading.Lock()
        self._pongs = threading.Semaphore(0)
        self._send(b'CONNECT {"verbose":false,"headers":true,"name":"tests"}\r\n')
        threading.Thread(target=self._answer_pings, daemon=True).start()

    def publish(self, subject: str, payload: bytes, headers: bytes = b"") -> None:
        """Publish a message. It is silently dropped if NATS is unavailable."""
        name, sizes = subject.encode(), (len(headers), len(headers) + len(payload))
        if headers:
            self._send(b"HPUB %s %d %d\r\n%s%s\r\n" % (name, *sizes, headers, payload))
        else:
            self._send(b"PUB %s %d\r\n%s\r\n" % (name, len(payload), payload))

    def flush(self) -> None:
        """Wait until the server has processed all messages published so far."""
        self._send(b"PING\r\n")
        assert self._pongs.acquire(timeout=WAIT_TIMEOUT), "no response from NATS"

    def close(self) -> None:
        """Disconnect from NATS."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def _send(self, data: bytes) -> None:
        with self._lock, contextlib.suppress(OSError):
            self._socket.sendall(data)

    def _answer_pings(self) -> None:
        with contextlib.suppress(OSError):
            while data := self._socket.recv(65536):
                if b"PING\r\n" in data:
                    self._send(b"PONG\r\n")
                if b"PONG\r\n" in data:
                    self._pongs.release()


class Host:
    """An announced host with a scripted upstream.

    `apps` and `address` may be changed between announcements. Pass `responder` to send invalid
    challenge responses. With `responds=False`, challenges reach the script as ordinary requests.
    """

    def __init__(
        self,
        cluster: Cluster,
        host_id: str,
        apps: Sequence[str],
        script: Script = serve,
        *,
        identity: Identity | None = None,
        weight: int = 100,
        http2: bool = False,
        version: str = "",
        region: str = "",
        responder: Callable[[Host], ChallengeResponder] | None = None,
        responds: bool = True,
        small_buffers: bool = False,
    ) -> None:
        self.cluster = cluster
        self.host_id = host_id
        self.apps = tuple(apps)
        self.weight = weight
        self.identity = identity or identity_of(host_id)
        self.http2 = http2
        self.version = version
        self.region = region
        self.boot = int(time.time() * 1000)
        self.sequence = 0
        self.upstream = Upstream(script, small_buffers=small_buffers)
        self.address = self.upstream.address
        self.responder = (responder or Host.default_responder)(self)
        if responds:
            self.upstream.responder = self.responder

    def default_responder(self) -> ChallengeResponder:
        """Return the SDK's standard challenge responder for this host."""
        cluster_id = self.cluster.cluster_id
        return ChallengeResponder(self.identity, self.host_id, cluster_id, lambda: {self.address})

    @property
    def app(self) -> str:
        """The host's first app."""
        return self.apps[0]

    @property
    def hostname(self) -> str:
        """The public hostname of the first app."""
        return f"{self.app}.{BASE_DOMAIN}"

    def message(self, kind: MessageKind) -> tuple[str, bytes]:
        """Return the subject and payload of this host's next signed message."""
        self.sequence += 1
        description = Description(
            address=self.address,
            apps=self.apps,
            key=self.identity.public_key,
            weight=self.weight,
            region=self.region,
            version=self.version,
            http2=self.http2,
        )
        return encode(
            Message(
                kind=kind,
                host_id=self.host_id,
                boot=self.boot,
                sequence=self.sequence,
                time_ms=int(time.time() * 1000),
                description=None if kind is MessageKind.LEAVE else description,
            ),
            self.cluster.cluster_id,
            self.identity,
        )

    def publish(self, kind: MessageKind = MessageKind.ANNOUNCE) -> None:
        """Publish the next message."""
        self.cluster.publisher.publish(*self.message(kind))

    def stop(self) -> None:
        """Publish a leave message and stop the upstream."""
        self.cluster.heartbeating.discard(self)
        self.publish(MessageKind.LEAVE)
        self.upstream.close()


class Gateway(Server):
    """A `smartgw serve` process. `changes` overrides the test configuration by section."""

    def __init__(self, cluster: Cluster, changes: Config | None = None) -> None:
        super().__init__()
        self.cluster = cluster
        self.internal_port = free_port()
        self._operator: tuple[int, str] | None = None
        self.config = self.folder / "smartgw.toml"
        self.config.write_text(self._config(changes or {}))
        self.needs_proxy_header = "proxy_protocol = true" in self.config.read_text()

    @property
    def public(self) -> tuple[str, int]:
        """The address of the public listener."""
        return ("127.0.0.1", self.port)

    def command(self) -> list[str]:
        return [sys.executable, "-m", "smartgw", "serve", "--config", str(self.config)]

    def spawn(self) -> None:
        self.cluster.speed_up_heartbeats()
        super().spawn()

    def ready(self) -> bool:
        self.cluster.speed_up_heartbeats()
        with contextlib.suppress(OSError, http.client.HTTPException):
            return self.internal("/readyz")[0] == 200
        return False

    def stop(self) -> None:
        # Keep the cluster from waiting for its hosts to be healthy on a stopped gateway.
        with contextlib.suppress(ValueError):
            self.cluster.gateways.remove(self)
        super().stop()

    def internal(self, path: str, method: str = "GET", body: object = None) -> tuple[int, bytes]:
        """Send an operator request to the internal listener and return the status and body."""
        connection = http.client.HTTPConnection(
            "127.0.0.1", self.internal_port, timeout=WAIT_TIMEOUT
        )
        headers = {"Authorization": f"Bearer {self.operator_token()}"}
        if body is not None:
            headers["Content-Type"] = "application/json"
        try:
            data = None if body is None else json.dumps(body)
            try:
                connection.request(method, path, data, headers)
            except ConnectionRefusedError as error:
                error.add_note(f"port {self.internal_port} of {self.folder}: {self.log()[-2000:]}")
                raise
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def operator_token(self) -> str:
        """Return the token that local commands use. It changes when the process restarts."""
        if self._operator is None or self._operator[0] != self.pid:
            endpoint = ApiEndpoint(f"127.0.0.1:{self.internal_port}")
            try:
                self._operator = self.pid, operator_token(endpoint) or ""
            except Unreachable as error:
                raise OSError(str(error)) from None
        return self._operator[1]

    def hosts(self) -> dict[str, dict[str, Any]]:
        """Return all hosts that the gateway knows, by ID."""
        status, body = self.internal("/api/v3/hosts?limit=1000")
        assert status == 200, body
        return {host["host_id"]: host for host in json.loads(body)["hosts"]}

    def problems(self) -> dict[str, dict[str, Any]]:
        """Return the unresolved problems by ID."""
        problems = json.loads(self.internal("/api/v3/problems")[1])["problems"]
        return {problem["id"]: problem for problem in problems if problem["resolved_at"] is None}

    def host_record(self, host_id: str) -> dict[str, Any]:
        """Return the gateway's record of a host, or an empty dict if the host is unknown."""
        status, body = self.internal(f"/api/v3/hosts/{host_id}")
        assert status in (200, 404), body
        problems: dict[str, Any] = json.loads(body) if status == 200 else {}
        return problems

    def state(self, host_id: str) -> str:
        """Return the state of a host, or "" if the host is unknown."""
        return str(self.host_record(host_id).get("state", ""))

    def reason(self, host_id: str) -> str:
        """Return the reason for a host's state, or "" if the host is unknown."""
        return str(self.host_record(host_id).get("reason", ""))

    def wait_for_routing_table(self, changes: int = 1) -> None:
        """Wait until the routing table reflects the given number of host changes."""
        time.sleep(TABLE_UPDATE_DELAY)
        # Each request forces an event loop iteration, and each iteration applies a few changes.
        for _ in range(2 + changes // 2):
            self.internal("/healthz")

    def rss(self) -> int:
        """Return the resident set size of the process in bytes."""
        text = Path(f"/proc/{self.pid}/smaps_rollup").read_text()
        match = re.search(r"^Rss:\s+(\d+) kB", text, re.MULTILINE)
        assert match is not None
        return int(match[1]) * 1024

    def downstream(
        self, *, timeout: float = WAIT_TIMEOUT, receive_buffer: int | None = None
    ) -> Downstream:
        """Open a client connection."""
        return Downstream(self.public, timeout=timeout, receive_buffer=receive_buffer)

    def request(
        self,
        hostname: str,
        raw_target: str = "/",
        method: str = "GET",
        *headers: str,
        body: bytes = b"",
        timeout: float = WAIT_TIMEOUT,
        response_started: threading.Event | None = None,
    ) -> RawResponse:
        """Send a request on a new connection, adding Content-Length if there is a body.

        `response_started` is set when the first response bytes arrive, because a reset would
        discard unread data.
        """
        lines = [f"{method} {raw_target} HTTP/1.1", f"Host: {hostname}", *headers]
        if body or method in ("POST", "PUT", "PATCH"):
            lines.append(f"Content-Length: {len(body)}")
        with self.downstream(timeout=timeout) as client:
            client.send("\r\n".join(lines).encode("latin1"), b"\r\n\r\n", body)
            if response_started is not None:
                client.receive()
                response_started.set()
            return client.read_response(method)

    def _config(self, changes: Config) -> str:
        sections: dict[str, Any] = {
            "cluster": self.cluster.cluster_id,
            "gateway": f"gateway-{self.port}",
            "base_domains": [BASE_DOMAIN, BROWSER_DOMAIN],
            "host_networks": ["127.0.0.0/8"],
            "listen": {
                "http": [f"127.0.0.1:{self.port}"],
                "internal": f"127.0.0.1:{self.internal_port}",
            },
            "nats": {"servers": [self.cluster.nats.url]},
            "enrollment": {"mode": "required", "file": str(self.cluster.enrollment)},
            # A gateway is ready after one heartbeat interval. The lease keeps its default length.
            "discovery": {
                "heartbeat_interval": 0.25,
                "max_missed_heartbeats": 60,
                "unhealthy_ttl": 10.0,
            },
            **_EXTENDED_TIMEOUTS,
            "log": {"access": "off"},
            # All tests share a few source addresses. Rate limit tests set their own limits.
            "rate_limits": dict.fromkeys(
                ("requests", "unknown_hostname_requests", "api_requests", "service_requests"),
                500_000_000,
            ),
        }
        for name, value in changes.items():
            if isinstance(value, Mapping):
                sections[name] = {**sections.get(name, {}), **value}
            else:
                sections[name] = value
        top_level = [f"{k} = {toml(v)}" for k, v in sections.items() if not isinstance(v, dict)]
        for name, value in sections.items():
            if isinstance(value, dict):
                top_level += ["", f"[{name}]", *(f"{k} = {toml(v)}" for k, v in value.items())]
        return "\n".join(top_level) + "\n"


class Sidecar(Server):
    """A `smartgw host` process that answers challenges and relays traffic to `to_port`.

    With `raw`, bytes are relayed without parsing. With `http2`, the upstream speaks HTTP/2.
    """

    def __init__(
        self,
        cluster: Cluster,
        host_id: str,
        apps: Sequence[str],
        to_port: int,
        *,
        raw: bool = True,
        http2: bool = False,
    ) -> None:
        super().__init__()
        self.cluster = cluster
        self.host_id = host_id
        self.apps = apps
        self.to_port = to_port
        self.mode_flags = ["--http2"] if http2 else ["--raw"] if raw else []
        self.key = seed_file(self.folder / "host.seed", host_id)

    def command(self) -> list[str]:
        apps = [part for app in self.apps for part in ("--app", app)]
        return [
            *(sys.executable, "-m", "smartgw", "host", *self.mode_flags),
            *("--cluster", self.cluster.cluster_id, "--host-id", self.host_id),
            *("--key", str(self.key), "--nats", self.cluster.nats.url),
            *("--listen", f"127.0.0.1:{self.port}", "--to", f"http://127.0.0.1:{self.to_port}"),
            *apps,
        ]

    def ready(self) -> bool:
        if any(gateway.state(self.host_id) != "healthy" for gateway in self.cluster.gateways):
            return False
        for gateway in self.cluster.gateways:
            gateway.wait_for_routing_table()
        return True


class Cluster:
    """A NATS server, an enrollment file, and any number of gateways and hosts.

    `enrolled` is the number of hosts enrolled at startup. More are enrolled on demand.
    """

    def __init__(
        self, cluster_id: str = "c1", nats: Nats | None = None, *, enrolled: int = 60
    ) -> None:
        self.cluster_id = cluster_id
        self.nats = nats or Nats().start()
        self._owns_nats = nats is None
        self.publisher = Publisher(self.nats.port)
        self.enrollment = self.nats.folder / f"enrollment-{cluster_id}.toml"
        self.gateways: list[Gateway] = []
        self.hosts: list[Host] = []
        self.heartbeating: set[Host] = set()
        self._ids = [f"host-{n}" for n in range(enrolled)]
        self._used_host_ids = 0
        self._apps = self._lists = 0
        self._stop = threading.Event()
        self._fast_heartbeats_since = 0.0
        self.entries = [self.entry(host_id, ["*"]) for host_id in self._ids]
        self.write_enrollment()
        self._heartbeat_thread = threading.Thread(target=self._send_heartbeats, daemon=True)
        self._heartbeat_thread.start()

    def entry(self, host_id: str, apps: Iterable[str], expires: str = "") -> str:
        """Format an entry for the enrollment file."""
        lines = [
            "[[host]]",
            f"id = {toml(host_id)}",
            f"key = {toml(identity_of(host_id).public_key.text)}",
            f"cluster = {toml(self.cluster_id)}",
            f"apps = {toml(list(apps))}",
        ]
        return "\n".join([*lines, f"expires = {expires}" if expires else "", ""])

    def unenroll(self, *hosts: Host) -> None:
        """Remove hosts from the enrollment list."""
        removed = {f"id = {toml(host.host_id)}" for host in hosts}
        self.entries = [text for text in self.entries if text.split("\n")[1] not in removed]
        self.write_enrollment()

    def grant(self, host: Host, *apps: str) -> None:
        """Restrict a host's enrollment to these apps."""
        name = f"id = {toml(host.host_id)}"
        self.entries = [
            self.entry(host.host_id, apps) if text.split("\n")[1] == name else text
            for text in self.entries
        ]
        self.write_enrollment()

    def write_enrollment(self) -> None:
        """Replace the enrollment file. The gateways reload it shortly afterward."""
        # An enrolled app gets a hostname, so a marker app reveals which list is active.
        self._lists += 1
        entries_with_marker = [*self.entries, self.entry("marker", [f"list-{self._lists}"])]
        temp_file = self.enrollment.with_suffix(".new")
        temp_file.write_text("\n".join(entries_with_marker))
        os.replace(temp_file, self.enrollment)
        self.speed_up_heartbeats()

    def enroll(self, *entries: str) -> None:
        """Add entries to the enrollment file and wait until every gateway has applied them."""
        self.entries += entries
        self.write_enrollment()
        marker = f"list-{self._lists}.{BASE_DOMAIN}"
        for gateway in (problem for problem in self.gateways if not problem.needs_proxy_header):
            wait_until(
                partial(_has_app, gateway, marker), description="the enrollments to be applied"
            )

    def gateway(self, changes: Config | None = None) -> Gateway:
        """Start another gateway in this cluster and wait until it is ready."""
        return self.start(Gateway(self, changes))[0]

    def start(self, *gateways: Gateway) -> list[Gateway]:
        """Start gateways of this cluster together, and wait until all are ready."""
        try:
            for gateway in gateways:
                gateway.spawn()
            for gateway in gateways:
                gateway.wait_ready()
        except BaseException:
            for gateway in gateways:
                gateway.stop()
            raise
        self.gateways += gateways
        return [*gateways]

    def new_host_id(self) -> str:
        """Return the ID of an enrolled host that no other test uses."""
        if self._used_host_ids == len(self._ids):
            new_ids = [f"host-{self._used_host_ids + n}" for n in range(60)]
            self._ids += new_ids
            self.enroll(*(self.entry(host_id, ["*"]) for host_id in new_ids))
        self._used_host_ids += 1
        return self._ids[self._used_host_ids - 1]

    def new_app(self, prefix: str = "app") -> str:
        """Return an app ID that no other test uses."""
        self._apps += 1
        return f"{prefix}-{self._apps}"

    def host(
        self,
        script: Script = serve,
        app: str | Sequence[str] | None = None,
        *,
        wait: bool = True,
        **options: Any,
    ) -> Host:
        """Start an enrolled host. By default, create a new app and wait until it is healthy."""
        apps = (app or self.new_app(),) if app is None or isinstance(app, str) else tuple(app)
        host_id = options.pop("host_id", None) or self.new_host_id()
        host = Host(self, host_id, apps, script, **options)
        self.hosts.append(host)
        self.heartbeating.add(host)
        host.publish()
        if wait:
            self.wait_healthy(host)
        return host

    def wait_healthy(self, *hosts: Host) -> None:
        """Wait until the hosts are healthy at every gateway."""
        started_at = time.monotonic()
        for gateway in self.gateways:
            for host in hosts:
                wait_until(
                    partial(_is_healthy, gateway, host, started_at),
                    description=partial(_describe_host, gateway, host),
                )
            gateway.wait_for_routing_table(len(hosts))

    def stop(self) -> None:
        """Stop all hosts, gateways and servers."""
        self._stop.set()
        self._heartbeat_thread.join()
        for host in self.hosts:
            host.upstream.close()
        self.publisher.close()
        for gateway in list(self.gateways):
            gateway.stop()
        if self._owns_nats:
            self.nats.stop()

    def speed_up_heartbeats(self) -> None:
        """Send heartbeats more often for a while, so that new gateways find the hosts quickly."""
        self._fast_heartbeats_since = time.monotonic()

    def _send_heartbeats(self) -> None:
        # Heartbeats are usually slow, because sending them twice a second from 100 hosts costs each
        # gateway a tenth of a core.
        last = 0.0
        while not self._stop.wait(0.5):
            now = time.monotonic()
            if now - last > 3.0 or now - self._fast_heartbeats_since < 5.0:
                last = now
                for host in list(self.heartbeating):
                    host.publish(MessageKind.HEARTBEAT)


def _has_app(gateway: Gateway, hostname: str) -> bool:
    # A gateway with a certificate redirects every other path to HTTPS.
    return gateway.request(hostname, "/.well-known/acme-challenge/").status == 503


def _describe_host(gateway: Gateway, host: Host) -> str:
    return f"{host.host_id} healthy: {gateway.host_record(host.host_id)}"


def _is_healthy(gateway: Gateway, host: Host, started_at: float) -> bool:
    if time.monotonic() > started_at + 0.5:
        host.cluster.speed_up_heartbeats()
    return gateway.state(host.host_id) == "healthy"
