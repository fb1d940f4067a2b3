"""Fills in the missing options of `smartgw host` from a running demo (contract 17.30).

This module names and registers the app, creates a key, and enrolls the host in the app's owner
cluster. demo.json must belong to the current user, and requests go only to loopback addresses.
"""

import fcntl
import ipaddress
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from smartgw.base.reserved_names import default_label
from smartgw.cli.client import (
    DEMO_FOLDER,
    ApiClient,
    ApiEndpoint,
    Unreachable,
    response_body,
    segment,
    send_api_request,
)
from smartgw.cli.credentials import MAX_DEMO_FILE_BYTES, read_trusted_file
from smartgw.cli.errors import CommandError
from smartgw.commands.host.placement import Placement
from smartgw.features.apps.cli.options import WRITABLE_FIELDS
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.ids import check_id, to_label

STARTED_AS = "RUN_STARTED_AS"
"""The environment variable in which `./run` records how it was invoked. It locates the demo
directory and is the prefix of suggested commands.
"""
DEFAULT_RATE_LIMIT = 6_000
"""Requests per caller per minute. One page from a development server can load hundreds of files."""
MAX_NAME_CANDIDATES = 100


@dataclass(frozen=True, slots=True)
class DemoCluster:
    """One cluster of a demo. Addresses are `host:port`."""

    cluster_id: str
    http: str
    nats: str
    gateway: ApiEndpoint


@dataclass(frozen=True, slots=True)
class Demo:
    """A demo as described by its demo.json. `apps` holds the apps of its built-in hosts."""

    folder: Path
    clusters: tuple[DemoCluster, ...]
    apps: frozenset[str]

    def cluster(self, cluster_id: str | None) -> DemoCluster | None:
        """Return the cluster with this id, or None."""
        return next((entry for entry in self.clusters if entry.cluster_id == cluster_id), None)

    def nats_urls(self, cluster: DemoCluster) -> list[str]:
        """Return the URLs of all NATS servers, starting with the cluster's own server."""
        others = (entry for entry in self.clusters if entry is not cluster)
        return [f"nats://{entry.nats}" for entry in (cluster, *others)]


def find(directory: Path | None = None) -> Demo | None:
    """Find the demo in `directory`, or else in `.demo` here or next to `./run`.

    Returns:
        The demo, or None if there is none in the default locations.

    Raises:
        CommandError: demo.json is invalid or belongs to another user, or `directory` has no demo.
    """
    run = os.environ.get(STARTED_AS)
    folders = (
        [DEMO_FOLDER, *([Path(run).parent / DEMO_FOLDER] if run else [])]
        if directory is None
        else [directory]
    )
    for folder in folders:
        path = folder / "demo.json"
        try:
            return _parse_demo(folder, read_trusted_file(path, MAX_DEMO_FILE_BYTES))
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            raise CommandError(f"{path}: cannot read the file ({error.strerror})") from None
        except (ValueError, LookupError, TypeError) as error:
            raise CommandError(f"{path}: not a valid demo description ({error})") from None
    if directory is not None:
        raise CommandError(
            f"{directory}: no demo is running in this directory; start a demo, or check --dir"
        )
    return None


def _parse_demo(folder: Path, text: bytes) -> Demo:
    """Parse a demo.json. Raises ValueError, LookupError or TypeError."""
    document = json.loads(text)
    token = str(document["tokens"]["service"])
    clusters = tuple(
        DemoCluster(
            check_id("cluster id", entry["id"]),
            _require_loopback(entry["http"]),
            _require_loopback(entry["nats"]),
            ApiEndpoint(_require_loopback(entry["internal"]), token),
        )
        for entry in document["clusters"]
    )
    if not clusters:
        raise ValueError("no clusters are listed")
    return Demo(folder, clusters, frozenset(str(app["app_id"]) for app in document["apps"]))


def _require_loopback(address: str) -> str:
    host, _, port = address.rpartition(":")
    if not port.isdigit() or not ipaddress.ip_address(host.strip("[]")).is_loopback:
        raise ValueError(f"{address[:80]!a} is not a loopback address")
    return address


# ---- names ----


def _numbered(name: str, separator: str, first: str) -> Iterator[str]:
    yield first
    for number in range(2, MAX_NAME_CANDIDATES):
        yield f"{name}{separator}{number}"


class _HostIdLocks:
    """File locks for the host IDs in use by running `smartgw host` processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "hosts"
        self._held: list[int] = []

    def acquire(self, host_id: str) -> bool:
        """Lock an ID until this process exits. Return False if another process holds the lock."""
        path = self.folder / f"{host_id}.lock"
        try:
            keyfile.make_folder(path)
            lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except (OSError, keyfile.KeyFileError) as error:
            raise CommandError(f"{path}: cannot create the lock file ({error})") from None
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(lock)
            return False
        self._held.append(lock)
        return True


# ---- joining ----


@dataclass(frozen=True, slots=True)
class DemoHost:
    """A host that is ready to join a demo.

    Attributes:
        hostname: The app's hostname, or None if it has none.
        notes: Warnings to show to the user.
    """

    demo: Demo
    cluster: DemoCluster
    apps: tuple[str, ...]
    host_id: str
    key: Path
    hostname: str | None
    notes: tuple[str, ...]

    @property
    def urls(self) -> list[str]:
        """The app's URL on each gateway. The list is empty if the app has no hostname."""
        if self.hostname is None:
            return []
        return [
            f"http://{self.hostname}:{entry.http.rpartition(':')[2]}/"
            for entry in self.demo.clusters
        ]

    def is_served(self, address: str) -> bool:
        """Return whether the host is healthy at this address and all gateways serve the app."""
        try:
            host = send_api_request(self.cluster.gateway, "GET", f"/api/v3/hosts/{self.host_id}")
        except Unreachable:
            return False
        if host.status != 200 or (host.body["state"], host.body["address"]) != ("healthy", address):
            return False
        if self.hostname is None or self.is_internal():
            return True
        return all(self._serves(cluster, address) for cluster in self.demo.clusters)

    def is_internal(self) -> bool:
        """Return whether the app is internal, which is the case for a deployment's app."""
        try:
            app = send_api_request(
                self.cluster.gateway, "GET", f"/api/v3/apps/{segment(self.apps[0])}"
            )
        except Unreachable:
            return False
        return app.status == 200 and bool(app.body.get("internal"))

    def _serves(self, cluster: DemoCluster, address: str) -> bool:
        query = urlencode({"host": self.hostname, "method": "GET"})
        try:
            response = send_api_request(cluster.gateway, "GET", f"/api/v3/explain?{query}")
        except Unreachable:
            return True  # a stopped demo gateway must not block joining the others
        if response.status != 200 or response.body["outcome"] not in ("served", "forwarded"):
            return False
        if cluster is not self.cluster:
            return True
        # The gateway lists the host slightly before it starts routing to it.
        hosts = [host for attempt in response.body["attempts"] for host in attempt["hosts"]]
        return any(host["address"] == address for host in hosts)


def join(
    demo: Demo,
    *,
    apps: Sequence[str] | None,
    cluster_id: str | None,
    host_id: str | None,
    key: Path | None,
) -> DemoHost:
    """Register the apps and enroll the host, so that it is ready to announce itself.

    Arguments that are None are filled in automatically.

    Raises:
        CommandError: The demo is unreachable or rejects the app or host.
    """
    with _explain_unreachable(demo):
        return _join(demo, apps, cluster_id, host_id, key)


def join_agent(
    demo: Demo, *, source: str, cluster_id: str | None, host_id: str | None, key: Path | None
) -> tuple[DemoCluster, str, Path]:
    """Enroll a container agent for all apps. Return its cluster, host ID and key file.

    Raises:
        CommandError: The demo is unreachable or rejects the agent.
    """
    cluster = demo.cluster(cluster_id) or demo.clusters[0]
    host_id = host_id or f"{source}-{cluster.cluster_id}"[:64]
    path, public_key = _load_key(demo, host_id, key)
    with _explain_unreachable(demo):
        ApiClient(*(entry.gateway for entry in demo.clusters)).put(
            f"/api/v3/enrollments/{cluster.cluster_id}/{host_id}",
            {"key": public_key, "apps": ["*"]},
        )
    return cluster, host_id, path


def _load_key(demo: Demo, host_id: str, key: Path | None) -> tuple[Path, str]:
    """Return the key file and its public key. The default file is created if it is missing."""
    path = key or demo.folder / "hosts" / f"{host_id}.seed"
    if key is None:
        _ensure_key(path)
    try:
        return path, keyfile.load(path).public_key.text
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None


@contextmanager
def _explain_unreachable(demo: Demo) -> Iterator[None]:
    try:
        yield
    except Unreachable:
        raise CommandError(
            f"no gateway of the demo in {demo.folder} is responding; restart the demo"
        ) from None


def _join(
    demo: Demo,
    apps: Sequence[str] | None,
    cluster_id: str | None,
    host_id: str | None,
    key: Path | None,
) -> DemoHost:
    api = ApiClient(*(entry.gateway for entry in demo.clusters))
    api.request("GET", "/healthz")
    gateway = api.responder
    locks = _HostIdLocks(demo.folder)
    if apps:
        registered = [_register(gateway, demo, app) for app in apps]
        stem = to_label(apps[0]) or "app"
        candidates = _numbered(stem, "_", f"{stem}_1")
        chosen_id = host_id or next(filter(locks.acquire, candidates), None)
    else:
        name, registered = _register_by_folder_name(gateway, demo, locks)
        apps, chosen_id = [name], host_id or f"{name}_1"
    if chosen_id is None:
        raise CommandError(f"{MAX_NAME_CANDIDATES - 1} hosts are already running for {apps[0]}")
    placement = Placement.fetch(ApiClient(gateway))
    cluster = demo.cluster(cluster_id or placement.default_cluster(apps)) or demo.clusters[0]
    path, public_key = _load_key(demo, chosen_id, key)
    notes = placement.pin(cluster_id, apps) if cluster_id else []
    enrollment_path = f"/api/v3/enrollments/{cluster.cluster_id}/{chosen_id}"
    ApiClient(gateway).put(enrollment_path, {"key": public_key, "apps": list(apps)})
    notes += placement.warnings(cluster.cluster_id, apps)
    state, served = registered[0]["state"], registered[0]["served"]
    served = [name for name in served if "*" not in name and not registered[0].get("listener")]
    if state != "active":
        notes.append(f"{apps[0]} is {state} and gets no requests: smartgw apps resume {apps[0]}")
    return DemoHost(
        demo=demo,
        cluster=cluster,
        apps=tuple(apps),
        host_id=chosen_id,
        key=path,
        hostname=served[0] if served else None,
        notes=tuple(notes),
    )


def _register_by_folder_name(
    gateway: ApiEndpoint, demo: Demo, locks: _HostIdLocks
) -> tuple[str, list[Mapping[str, Any]]]:
    """Register the app under the current directory's name, adding a number if it is taken."""
    stem = to_label(Path.cwd().name) or "app"
    for name in _numbered(stem, "-", stem):
        if name in demo.apps or not locks.acquire(f"{name}_1"):
            continue
        try:
            return name, [_register(gateway, demo, name)]
        except _NameTaken:
            continue
    raise CommandError(
        f"{stem} and its {MAX_NAME_CANDIDATES - 2} numbered variants are taken; choose a name "
        "with --app"
    )


class _NameTaken(CommandError):
    """The hostname belongs to another app or to the gateway."""


def _register(gateway: ApiEndpoint, demo: Demo, app_id: str) -> Mapping[str, Any]:
    """Register an app, unless it is already registered.

    Raises CommandError, Unreachable.
    """
    path = f"/api/v3/apps/{segment(app_id)}"
    label = None if default_label(app_id) else to_label(app_id) or "app"
    body: dict[str, Any] = {"label": label, "limit": DEFAULT_RATE_LIMIT}
    response = ApiClient(gateway).create(path, body)
    if response.status == 412:
        response = send_api_request(gateway, "GET", path)
        app = response_body(response)
        if app["limit"] is not None or app_id in demo.apps:
            return _require_object(app)
        body = {name: app[name] for name in WRITABLE_FIELDS} | {"limit": DEFAULT_RATE_LIMIT}
        response = send_api_request(
            endpoint=gateway,
            method="PUT",
            path=path,
            body=body,
            headers={"If-Match": str(response.etag)},
        )
    if response.detail("reason") == "name_taken":
        raise _NameTaken(
            f"cannot name the app {app_id}: {response.error}; choose another name with --app"
        )
    return _require_object(response_body(response, (200, 201)))


def register_in_demo(folder: Path | None, gateway: ApiEndpoint, apps: Sequence[str]) -> None:
    """Register a token's apps with the demo's rate limit, if `gateway` belongs to a demo.

    Failures are ignored, because the gateway registers the apps anyway when a host joins.
    """
    with suppress(CommandError):
        demo = find(folder)
        if demo is None or all(entry.gateway.address != gateway.address for entry in demo.clusters):
            return
        for app_id in apps:
            if "*" not in app_id:
                _register(gateway, demo, app_id)


def _require_object(value: Any) -> Mapping[str, Any]:
    if not isinstance(value, dict):
        raise CommandError(
            "the gateway's response is not a JSON object; check that the demo runs this version "
            "of smartgw"
        )
    return value


def _ensure_key(path: Path) -> None:
    """Generate the key file if it is missing or incomplete."""
    try:
        keyfile.load(path)
    except keyfile.KeyFileError:
        path.unlink(missing_ok=True)
        keyfile.make_folder(path)
        keyfile.generate(path)
