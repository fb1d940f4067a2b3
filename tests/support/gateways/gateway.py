"""A cluster for black-box tests, with a real nats-server and real gateway processes.

Hosts run in the test process as scripted upstreams (tests/support/apps/upstreams.py) that use the
SDK's challenge responder and wire format. `Sidecar` runs the real `smartgw host --raw`. Everything
listens on loopback and exits with the test process.
"""

import contextlib
import hashlib
import http.client
import itertools
import json
import os
import re
import signal
import socket
import sys
import threading
import time
import tomllib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from smartgw.client.client import ApiEndpoint, Unreachable, _send_once
from smartgw.control.api.models import rfc3339
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import Ports
from smartgw.features.hosts.records import enrollment_key
from smartgw.settings.model import settings_model
from smartgw.settings.scope import flatten, nest, split_settings
from smartgw.state.kinds import Record
from smartgw.transport.memory_limit import _MIN_WORKER_BYTES, _SHARED_BYTES
from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.protocol.messages import Description, Message, MessageKind, encode
from tests.support.apps.upstreams import Script, Upstream, serve
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.machine_setup import BASE_DOMAIN as BASE_DOMAIN
from tests.support.gateways.machine_setup import BROWSER_DOMAIN as BROWSER_DOMAIN
from tests.support.gateways.machine_setup import Config as Config
from tests.support.gateways.machine_setup import merge, render, set_up_machine
from tests.support.gateways.machine_setup import seed_file as seed_file
from tests.support.gateways.machine_setup import toml as toml
from tests.support.processes.process_logs import read_json_log
from tests.support.processes.servers import (
    WAIT_TIMEOUT,
    Nats,
    Server,
    Valkey,
    alive,
    command,
    free_port,
    poll_interval,
)
from tests.support.samples.catalogs import open_if_catalog
from tests.support.state.shared_state import settings_records, write_records

MakeHost = Callable[..., "Host"]
# Routing table updates are batched, so a verified host is routed after this delay (plus a margin).
TABLE_UPDATE_DELAY = 0.025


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


def wait_for_log_entries(log: Path, count: int = 1, **fields: object) -> list[dict[str, Any]]:
    """Wait until at least `count` entries of a JSON log have these fields, and return them."""

    def matching() -> list[dict[str, Any]]:
        return [entry for entry in read_json_log(log) if fields.items() <= entry.items()]

    wait_until(lambda: len(matching()) >= count, description=f"{fields} in {log.name}")
    return matching()


def whole_gateway(worker_mib: int) -> int:
    """Return the `limits.memory_mib` that gives a gateway's only worker this limit."""
    if worker_mib <= _MIN_WORKER_BYTES >> 20:
        return worker_mib
    return 2 * (worker_mib - (_SHARED_BYTES >> 20))


def workers_of(control_pid: int) -> list[int]:
    """Return the process IDs of a gateway's workers."""
    children: list[int] = []
    for listing in Path(f"/proc/{control_pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            children += map(int, listing.read_text().split())
    return sorted(pid for pid in children if "smartgw worker" in command(pid))


def identity_of(name: str) -> Identity:
    """Derive a key from a name, so that failures are reproducible."""
    return Identity.from_seed(hashlib.sha256(f"test host {name}".encode()).digest())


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
        self._publishing = threading.RLock()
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
        with self._publishing:
            self.cluster.publisher.publish(*self.message(kind))

    def send_heartbeat(self) -> None:
        """Publish a heartbeat, unless another thread has just stopped this host's heartbeats.

        A heartbeat that followed the leave message would bring the host back.
        """
        with self._publishing:
            if self in self.cluster.heartbeating:
                self.publish(MessageKind.HEARTBEAT)

    def stop(self) -> None:
        """Publish a leave message and stop the upstream."""
        self.cluster.heartbeating.discard(self)
        self.publish(MessageKind.LEAVE)
        self.upstream.close()


class Gateway(Server):
    """A gateway process with the files of `smartgw init`. `changes` overrides its settings."""

    def __init__(self, cluster: Cluster, changes: Config | None = None) -> None:
        super().__init__()
        self.cluster = cluster
        self.internal_port = free_port()
        self.peer_port = free_port()
        self._operator: tuple[int, str] | None = None
        changes = changes or {}
        ports = Ports(http=self.port, peers=self.peer_port, internal=self.internal_port)
        settings = set_up_machine(self.folder, cluster.cluster_id, ports, cluster.nats.url, changes)
        machine, shared = split_settings(settings_model(), settings)
        self.shared_settings = flatten(shared)
        self.chosen_settings = flatten(split_settings(settings_model(), changes)[1])
        state = machine["state"]
        if "state.bucket" not in flatten(changes):
            state["bucket"] = cluster.bucket_for(self.shared_settings, default=state["bucket"])
        self.bucket: str | None = state.get("bucket")
        self.replicas: int = state.get("replicas", 1)
        self.config = MachineDirectory(self.folder).config
        self._write_config(machine)

    def change_settings(self, changes: Config) -> None:
        """Change shared settings through the API, and wait until the gateways have applied them."""
        bucket = self.cluster.bucket_of(self)
        others = [gateway for gateway in bucket.following() if gateway is not self]
        _write([self, *others], "PATCH", "/api/v3/settings", {"settings": flatten(changes)})
        bucket.settings = flatten(merge(nest(bucket.settings), changes))

    @contextlib.contextmanager
    def changed_settings(self, changes: Config) -> Iterator[None]:
        """Change shared settings for the duration of a block."""
        current = self.cluster.bucket_of(self).settings
        original = nest({name: current.get(name) for name in flatten(changes)})
        self.change_settings(changes)
        try:
            yield
        finally:
            self.change_settings(original)

    def edit_config(self, changes: Config) -> None:
        """Change the machine's file, which the gateway reads when it starts and on SIGHUP."""
        self._write_config(merge(tomllib.loads(self.config.read_text()), changes))

    def _write_config(self, settings: Config) -> None:
        values = flatten(settings)
        if (values.get("processes.workers") or 1) > 1 and not values.get("redis.servers"):
            settings = merge(settings, {"redis": {"servers": [self.cluster.start_valkey().url]}})
        self.config.write_text(render(settings))

    @property
    def public(self) -> tuple[str, int]:
        """The address of the public listener."""
        return ("127.0.0.1", self.port)

    def command(self) -> list[str]:
        return [sys.executable, "-m", "smartgw", "serve", "--config", str(self.config)]

    def spawn(self) -> None:
        self.cluster.prepare(self)
        super().spawn()

    def worker_pids(self) -> list[int]:
        """Return the process IDs of the workers. `pid` is the control process."""
        return workers_of(self.pid)

    @property
    def worker_pid(self) -> int:
        """The process ID of the only worker."""
        (pid,) = self.worker_pids()
        return pid

    def signal(self, signum: signal.Signals) -> None:
        """Signal the control process. SIGSTOP and SIGCONT apply to the whole gateway."""
        super().signal(signum)
        if signum in (signal.SIGSTOP, signal.SIGCONT):
            for pid in self.worker_pids():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signum)

    def _stoppable_pids(self) -> list[int]:
        return [self.pid, *self.worker_pids()]

    def kill(self) -> None:
        """Kill the control process, and wait until the kernel has killed its workers too."""
        workers = self.worker_pids() if self.running else []
        super().kill()
        wait_until(lambda: not any(map(alive, workers)), description="the workers to exit")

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

    def revision(self) -> int | None:
        """Return the revision of the shared state, or None if the gateway is not following it."""
        with contextlib.suppress(OSError, http.client.HTTPException):
            if self.running and not self._is_stopped():
                state = json.loads(self.internal("/readyz")[1])["state"]
                return state["revision"] if state and state["age_seconds"] == 0 else None
        return None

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
        """Return the details of all hosts that the gateway knows, by ID."""
        name = "{cluster}/{id}".format(**json.loads(self.internal("/api/v3/status")[1])["gateway"])
        status, body = self.internal(f"/api/v3/hosts?limit=1000&gateway={name}")
        assert status == 200, body
        records = (self.host_record(host["host_id"]) for host in json.loads(body)["hosts"])
        return {host["host_id"]: host for host in records if host}

    def problems(self) -> dict[str, dict[str, Any]]:
        """Return the unresolved problems by ID.

        Problems that share an ID are merged, with a line for each in the texts, so that one that
        an earlier test left behind cannot hide another.
        """
        by_id: dict[str, dict[str, Any]] = {}
        for problem in json.loads(self.internal("/api/v3/problems")[1])["problems"]:
            if problem["resolved_at"] is not None:
                continue
            first = by_id.setdefault(problem["id"], problem)
            if first is not problem:
                for name in ("message", "effect", "next_step"):
                    first[name] += f"\n{problem[name]}"
        return by_id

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

    def wait_until_settled(self) -> None:
        """Wait until every worker has applied the shared state that the gateway has read."""
        wait_until(
            lambda: json.loads(self.internal("/readyz")[1])["state"]["settled"],
            description="every worker to apply the shared state",
        )

    def has_tunnels_from(self, host_id: str) -> bool:
        """Return whether a host is healthy and has reached every worker.

        One tunnel makes it healthy, and a gateway that has begun to stop accepts no more.
        """
        record = self.host_record(host_id)
        if record.get("state") != "healthy":
            return False
        workers = json.loads(self.internal("/api/v3/status")[1]).get("workers") or ()
        reached = {tunnel["replica"] for tunnel in record["tunnels"]}
        return reached >= {worker["replica_id"] for worker in workers if worker["serving"]}

    def wait_for_routing_table(self, changes: int = 1) -> None:
        """Wait until the routing table reflects the given number of host changes."""
        time.sleep(TABLE_UPDATE_DELAY)
        # A scrape takes several turns of each worker's event loop, and each applies a few changes.
        for _ in range(2 + changes // 8):
            self.internal("/metrics")

    def rss(self) -> int:
        """Return the resident set size of the workers, which hold the connections, in bytes."""
        texts = [Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in self.worker_pids()]
        sizes = re.findall(r"^Rss:\s+(\d+) kB", "".join(texts), re.MULTILINE)
        assert sizes, "no worker is running"
        return sum(map(int, sizes)) * 1024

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
        options: Sequence[str] = (),
    ) -> None:
        super().__init__()
        self.options = options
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
            *("--cluster", self.cluster.cluster_id, "--id", self.host_id),
            *("--key", str(self.key), "--nats", self.cluster.nats.url),
            *("--listen", f"127.0.0.1:{self.port}", "--to", f"http://127.0.0.1:{self.to_port}"),
            *apps,
            *self.options,
        ]

    def ready(self) -> bool:
        if any(gateway.state(self.host_id) != "healthy" for gateway in self.cluster.gateways):
            return False
        for gateway in self.cluster.gateways:
            gateway.wait_for_routing_table()
        return True


@dataclass(eq=False)
class Bucket:
    """The shared state of one installation, and the gateways that have used it."""

    name: str
    settings: dict[str, Any] = field(default_factory=dict)
    gateways: list[Gateway] = field(default_factory=list)

    def following(self, cluster: Cluster | None = None) -> list[Gateway]:
        """Return the gateways that are following the bucket, optionally of only one cluster."""
        return [
            gateway
            for gateway in self.gateways
            if cluster in (None, gateway.cluster) and gateway.revision() is not None
        ]

    def admit(self, gateway: Gateway) -> dict[str, Record]:
        """Add a gateway, and return the records to write before it starts.

        As with `init` and `join`, the first gateway decides the settings, and a gateway that starts
        next to a running one inherits them.
        """
        if gateway in self.gateways:
            return {}
        self.gateways.append(gateway)
        if any(other.running for other in self.gateways):
            conflicts = [
                name
                for name, value in gateway.chosen_settings.items()
                if value != self.settings.get(name)
            ]
            assert not conflicts, (
                f"the running gateways of the bucket {self.name} have other values for {conflicts}"
                "; use change_settings(), or give this gateway its own state.bucket"
            )
        elif gateway.shared_settings != self.settings:
            self.settings = gateway.shared_settings
            return settings_records(self.settings, MachineDirectory(gateway.folder).encryption_key)
        return {}


_BUCKETS: defaultdict[Nats, dict[str, Bucket]] = defaultdict(dict)


class Cluster:
    """A NATS server with JetStream, and any number of gateways and hosts.

    With `nats`, all gateways on that server are one installation, unless they name another
    `state.bucket`. Without it, gateways that are given different shared settings are separate
    installations, which serve the same hosts.

    Attributes:
        gateways: The gateways on which a new host must be healthy before a test continues.
    """

    def __init__(self, cluster_id: str = "c1", nats: Nats | None = None) -> None:
        self.cluster_id = cluster_id
        self.nats = nats or Nats(jetstream=True).start()
        self._owns_nats = nats is None
        self.publisher = Publisher(self.nats.port)
        self.gateways: list[Gateway] = []
        self.hosts: list[Host] = []
        self.heartbeating: set[Host] = set()
        self._enrollments: dict[str, Enrollment] = {}
        self._valkeys: list[Valkey] = []
        self._buckets: list[Bucket] = []
        self._installations: list[dict[str, Any]] = []
        self._host_numbers = itertools.count()
        self._apps = 0
        self._stop = threading.Event()
        self._fast_heartbeats_since = 0.0
        self._heartbeat_thread = threading.Thread(target=self._send_heartbeats, daemon=True)
        self._heartbeat_thread.start()

    def enroll(
        self,
        host_id: str,
        apps: Iterable[str] = ("*@*",),
        *,
        key: PublicKey | None = None,
        expires: float | None = None,
    ) -> None:
        """Create or replace an enrollment, and wait until the running gateways have applied it."""
        key = key or identity_of(host_id).public_key
        enrollment = Enrollment(host_id, key, self.cluster_id, tuple(apps), expires)
        self._enrollments[host_id] = enrollment
        self._write_enrollment(host_id, enrollment)

    def unenroll(self, host_id: str) -> None:
        """Delete an enrollment, and wait until the running gateways have applied that."""
        del self._enrollments[host_id]
        self._write_enrollment(host_id, None)

    def _write_enrollment(self, host_id: str, enrollment: Enrollment | None) -> None:
        path = f"/api/v3/enrollments/{self.cluster_id}/{host_id}"
        for bucket in self._buckets:
            gateways = bucket.following(self)
            if not gateways:
                key = enrollment_key(self.cluster_id, host_id)
                write_records(self.nats.port, bucket.name, {key: enrollment})
            elif enrollment is None:
                _write(gateways, "DELETE", path)
            else:
                body = {
                    "key": enrollment.key.text,
                    "apps": enrollment.apps,
                    "expires": enrollment.expires and rfc3339(enrollment.expires),
                }
                _write(gateways, "PUT", path, body)
        if any(host.host_id == host_id for host in self.hosts):
            self.speed_up_heartbeats()

    def register(self, app_id: str, **fields: object) -> None:
        """Create an app, and wait until the running gateways of all clusters serve it."""
        for bucket in self._buckets:
            if gateways := bucket.following():
                path = f"/api/v3/apps/{app_id}{'?force=true' if 'tenant' in fields else ''}"
                _write(gateways, "PUT", path, open_if_catalog(fields))
                gateways[-1].wait_for_routing_table()

    def bucket_for(self, shared_settings: dict[str, Any], *, default: str) -> str:
        """Return the name of the bucket for a new gateway with these settings."""
        if not self._owns_nats:
            return default
        if shared_settings not in self._installations:
            self._installations.append(shared_settings)
        number = self._installations.index(shared_settings)
        return f"{default}-{number}" if number else default

    def bucket_of(self, gateway: Gateway) -> Bucket:
        """Return a gateway's bucket, which other clusters on this NATS server may share."""
        assert gateway.bucket is not None, "a remote gateway has no bucket"
        buckets = _BUCKETS[self.nats]
        return buckets.setdefault(gateway.bucket, Bucket(gateway.bucket))

    def prepare(self, gateway: Gateway) -> None:
        """Store the settings and earlier enrollments for a gateway that is about to start."""
        self.speed_up_heartbeats()
        if gateway.bucket is None:
            assert not gateway.chosen_settings, "a remote gateway gets these from its sources"
            return
        bucket = self.bucket_of(gateway)
        records = bucket.admit(gateway)
        if bucket not in self._buckets:
            self._buckets.append(bucket)
            for host_id, enrollment in self._enrollments.items():
                records[enrollment_key(self.cluster_id, host_id)] = enrollment
        if records:
            write_records(self.nats.port, bucket.name, records, replicas=gateway.replicas)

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

    def start_valkey(self) -> Valkey:
        """Start a Valkey server for one gateway's workers. It stops with the cluster."""
        valkey = Valkey().start()
        self._valkeys.append(valkey)
        return valkey

    def new_host_id(self) -> str:
        """Return the ID of an enrolled host that no other test uses."""
        host_id = f"host-{next(self._host_numbers)}"
        self.enroll(host_id)
        return host_id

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
        for valkey in self._valkeys:
            valkey.stop()
        for bucket in self._buckets:
            bucket.gateways = [other for other in bucket.gateways if other.cluster is not self]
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
                    host.send_heartbeat()


def _write(gateways: Sequence[Gateway], method: str, path: str, body: object = None) -> None:
    """Make a change through the first gateway, and wait until all of them have applied it."""

    def is_stored() -> bool:
        status, answer = gateways[0].internal(path, method, body)
        assert status < 300 or status == 503, answer
        return status < 300

    def is_applied() -> bool:
        revisions = (gateway.revision() for gateway in gateways[1:])
        return all(revision is None or revision >= written for revision in revisions)

    wait_until(is_stored, description=f"{method} {path}")
    written = gateways[0].revision() or 0
    wait_until(is_applied, description=f"every gateway to apply {method} {path}")
    for gateway in gateways:
        # The first gateway's response has waited for its workers. Settling takes up to a second.
        if len(gateway.worker_pids()) > 1 and gateway.revision() is not None:
            gateway.wait_until_settled()
        elif gateway is not gateways[0] and gateway.revision() is not None:
            gateway.wait_for_routing_table()


def _describe_host(gateway: Gateway, host: Host) -> str:
    return f"{host.host_id} healthy: {gateway.host_record(host.host_id)}"


def _is_healthy(gateway: Gateway, host: Host, started_at: float) -> bool:
    if time.monotonic() > started_at + 0.5:
        host.cluster.speed_up_heartbeats()
    return gateway.state(host.host_id) == "healthy"
