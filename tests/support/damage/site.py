"""An installation with a public and a private app, which can return to a saved state."""

import http.client
import shutil
import signal
import socket
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine

PRIVATE = b'"callers":["keys"]'
"""The part of the stored record that makes the app `vault` private."""


def fetch(machine: InstalledMachine, app: str, key: str | None = None) -> int | None:
    """Request an app over HTTPS, and return the status, or None if there is no response."""
    hostname = f"{app}.{DOMAIN}"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with (
        suppress(OSError, http.client.HTTPException),
        socket.create_connection((machine.address, machine.ports.https), 5) as plain,
        closing(http.client.HTTPConnection(hostname)) as client,
    ):
        client.sock = context.wrap_socket(plain, server_hostname=hostname)
        client.request("GET", "/", headers={"Authorization": f"Bearer {key}"} if key else {})
        return client.getresponse().status
    return None


class Site:
    """Sets up the machines, stops them, and saves their directories.

    The last changes make `vault` private and revoke one of its keys, so any older state admits
    a request that the current state refuses.
    """

    def __init__(self, folder: Path, machines: list[InstalledMachine], app_url: str) -> None:
        self.folder = folder
        self.machines = machines
        self.first, *self.others = machines
        self.backup = folder / "saved.backup"
        self.app_options = (f"--app=shop={app_url}", f"--app=vault={app_url}")
        self.first.init(*self.app_options)
        self.backup_key = self.first.directory.backup_key.rename(folder / "backup.key")
        for other in self.others:
            other.set_up("join", self.first.invite())
        wait_until(lambda: fetch(self.first, "vault") == 200, 90)
        api = self.first.api
        valid, revoked = (api.post("/api/v3/keys", {"apps": ["vault"]}) for _ in range(2))
        self._valid_key, self._revoked_key = valid["key"], revoked["key"]
        api.put("/api/v3/apps/vault?wait=30", {"callers": ["keys"]})
        wait_until(lambda: fetch(self.first, "vault", self._revoked_key) == 200)
        assert api.request("DELETE", f"/api/v3/keys/{revoked['id']}").status < 300
        wait_until(lambda: not self.wrong_responses(), 90, self.wrong_responses)
        wait_until(lambda: self.first.run("backup", "create", str(self.backup))[0] == 0)
        for machine in machines:
            machine.stop()
            root = machine.directory.root
            shutil.copytree(root, self.saved(root), ignore=shutil.ignore_patterns("*.sock"))

    def saved(self, path: Path) -> Path:
        """Return the intact copy of a machine's file or directory."""
        return self.folder / "saved" / path.relative_to(self.folder)

    def reset(self) -> None:
        """Put back the saved directories of the stopped machines."""
        for machine in self.machines:
            shutil.rmtree(machine.directory.root, ignore_errors=True)
            shutil.copytree(self.saved(machine.directory.root), machine.directory.root)

    def stop(self) -> None:
        for machine in self.machines:
            machine.stop(signal.SIGKILL)

    def wrong_responses(self) -> list[str]:
        """Send each kind of request to each machine, and describe the unexpected responses."""
        requests = (
            ("shop", None, 200),
            ("vault", self._valid_key, 200),
            ("vault", None, 401),
            ("vault", self._revoked_key, 401),
        )
        return [
            f"{app} on {machine.id}: {status} instead of {expected}"
            for machine in self.machines
            for app, key, expected in requests
            if (status := fetch(machine, app, key)) != expected
        ]

    @contextmanager
    def intruder(self) -> Iterator[None]:
        """Keep requesting the private app without a valid key, and fail if that ever works."""
        done = threading.Event()

        def intrude() -> None:
            while not done.wait(0.3):
                for machine in self.machines:
                    assert fetch(machine, "vault") != 200, "the private app is open"
                    assert fetch(machine, "vault", self._revoked_key) != 200, "a revoked key works"

        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(intrude)
            try:
                yield
            finally:
                done.set()
                result.result()
