"""The demo's machines and hosts, their ports, and where their files are."""

import hashlib
import itertools
import json
import random
import shutil
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Self

from smartgw.base.os import locks
from smartgw.base.os.network import has_ipv6
from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import DEMO_FILE, DEMO_LOCK
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.cli.options import DEFAULT_PORTS
from smartgw.machine.supervisor.preflight import MAX_DIRECTORY_BYTES
from smartgw_hosts.files import write_atomic

BASE_DOMAIN: Final = "smart-app.localhost"
CLUSTER_IDS: Final = ("east", "north", "west", "south", "c5", "c6", "c7")
APPS: Final = ("shop", "blog")
DEFAULT_PORT: Final = 8080
CHAT: Final = "chat"
WIKI: Final = "wiki"
_SPARE_PORTS: Final = range(61_000, 65_536)
"""Above the ephemeral range, so that no outgoing connection takes a port before it is bound."""


class PortAllocator:
    """Allocates free ports, never returning the same port twice."""

    def __init__(self, reserved: Iterable[int] = ()) -> None:
        self._chosen = set(reserved)
        # Consecutive ports make it unlikely that two demos which start together choose the same.
        start = random.randrange(len(_SPARE_PORTS))
        self._spare = itertools.islice(itertools.cycle(_SPARE_PORTS), start, None)

    def choose(self, preferred: int = 0) -> int:
        """Return `preferred` if it is free, or else any free port."""
        port = preferred
        while not 0 < port < 65536 or port in self._chosen or not is_free(port):
            port = next(self._spare)
        self._chosen.add(port)
        return port


def is_free(port: int) -> bool:
    """Return whether a port is free for TCP and UDP, including IPv6, which browsers try first."""
    try:
        socket.create_server(("0.0.0.0", port)).close()
        if has_ipv6():
            socket.create_server(("::", port), family=socket.AF_INET6).close()
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            probe.bind(("0.0.0.0", port))
    except OSError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class DemoMachine:
    """The only machine of a cluster. `ports` has the fields of `Ports`."""

    cluster: str
    directory: MachineDirectory
    ports: dict[str, int]

    @property
    def id(self) -> str:
        return f"{self.cluster}-gateway"

    @property
    def api(self) -> ApiClient:
        """A client that authenticates as the local operator."""
        return ApiClient(ApiEndpoint(self.address("internal")))

    def address(self, listener: str) -> str:
        return f"127.0.0.1:{self.ports[listener]}"


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoHost:
    """A host, which announces itself on NATS if it is `direct` and opens a tunnel otherwise."""

    id: str
    cluster: str
    apps: tuple[str, ...]
    version: str = "1.0"
    direct: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """What a demo was set up with.

    Attributes:
        root: The absolute path of the demo's directory.
        port: The value of `--port`.
        ports: The ports of each cluster's machine.
    """

    root: str
    port: int
    ports: dict[str, dict[str, int]]

    @classmethod
    def plan(cls, folder: Path, *, clusters: int, port: int) -> Self:
        """Choose free ports, avoiding the defaults of `init` in case a real machine needs them."""
        allocator = PortAllocator()
        first = {"http": port, "https": port + 400} if port else {}
        if port == DEFAULT_PORT:  # demos that start together would all find this port free
            first["dns"] = 5300
        ports = {
            cluster: {
                name: allocator.choose(first[name] + index if name in first else 0)
                for name in (*DEFAULT_PORTS, "dns")
            }
            for index, cluster in enumerate(CLUSTER_IDS[:clusters])
        }
        return cls(root=str(folder), port=port, ports=ports)

    @classmethod
    def load(cls, folder: Path) -> Self | None:
        """Return the layout of an earlier demo, or None if no demo has finished its setup."""
        try:
            return cls(**json.loads((folder / "layout.json").read_bytes()))
        except FileNotFoundError, ValueError, TypeError:
            return None

    def save(self) -> None:
        write_atomic(self.folder / "layout.json", json.dumps(asdict(self)))

    @property
    def folder(self) -> Path:
        return Path(self.root)

    @property
    def hosts_folder(self) -> Path:
        """The hosts' tokens, keys, logs and counters."""
        return self.folder / "hosts"

    @property
    def machines(self) -> list[DemoMachine]:
        return [
            DemoMachine(cluster, MachineDirectory(self.folder / cluster), ports)
            for cluster, ports in self.ports.items()
        ]

    def why_unusable(self, folder: Path, *, clusters: int, port: int) -> str | None:
        """Return why this installation cannot be started again, or None if it can."""
        if (self.folder, len(self.ports), self.port) != (folder, clusters, port):
            return "--clusters, --port or the directory has changed"
        for machine in self.machines:
            if machine.directory.left.exists() or machine.directory.load() is None:
                return f"{machine.id} has left"
            for number in machine.ports.values():
                if not is_free(number):
                    return f"port {number} is now in use"
        return None

    def reset(self) -> None:
        """Delete the machines and hosts of an earlier demo. The user's plugins are kept."""
        (self.folder / "layout.json").unlink(missing_ok=True)
        for path in (self.hosts_folder, *(self.folder / cluster for cluster in CLUSTER_IDS)):
            with suppress(FileNotFoundError):
                shutil.rmtree(path)
        self.hosts_folder.mkdir()


@contextmanager
def locked_folder(folder: Path) -> Iterator[Path]:
    """Create and lock the demo's directory, and yield a path to it that suits Unix sockets.

    Raises:
        CommandError: Another demo is running in the directory, or it holds other files.
        OSError: The directory cannot be used.
    """
    fix = "choose another directory with --dir"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock_file = folder / DEMO_LOCK
    if not lock_file.exists() and any(folder.iterdir()):
        raise CommandError(f"{folder} contains files that do not belong to a demo; {fix}")
    with lock_file.open("a") as lock:
        if not locks.try_lock(lock.fileno()):
            raise CommandError(f"a demo is running in {folder}; stop it, or {fix}")
        # Commands would take the file of a killed demo for ours.
        (folder / DEMO_FILE).unlink(missing_ok=True)
        if len(bytes(folder / max(CLUSTER_IDS, key=len))) <= MAX_DIRECTORY_BYTES:
            yield folder
            return
        # The name is stable, because the machines' settings contain it.
        link = Path("/tmp", f"smartgw-demo-{hashlib.sha256(bytes(folder)).hexdigest()[:16]}")
        link.unlink(missing_ok=True)
        link.symlink_to(folder)
        try:
            yield link
        finally:
            link.unlink(missing_ok=True)
