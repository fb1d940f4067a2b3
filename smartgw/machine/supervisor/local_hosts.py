"""The hosts that the supervisor runs for the apps of `smartgw init --app`.

Each app gets a tunneled host instead of a URL upstream, because gateways that join later cannot
reach this machine's loopback addresses. The host joins with a token that belongs to the app, so
the change that deletes the app also stops the host.
"""

import asyncio
import hashlib
import json
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Final, Self

from smartgw.client.client import ApiClient
from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.checksums import verified, with_checksum
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.hosts.tokens import JOIN_TOKENS_PATH
from smartgw.machine.supervisor.services import HOST_PREFIX, smartgw_command
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw_hosts import keyfile

_CHECK_SECONDS: Final = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalHost:
    """A host that connects the app at `url` to the gateways.

    Attributes:
        digest: The `credentials_digest` of its key and token files.
        policy_option: The value of `--policy` that `smartgw init` has last applied, or None.
    """

    id: str
    app: str
    url: str
    token_id: str
    digest: str
    policy_option: str | None = field(default=None, compare=False)

    def path(self, directory: MachineDirectory) -> Path:
        return directory.managed / f"app-{self.app}.json"

    def check_credentials(self, directory: MachineDirectory) -> None:
        """Raise CommandError if the host's key or token has changed, or OSError."""
        key = directory.host_key(self.id).read_bytes()
        token = directory.host_token(self.id).read_bytes()
        if credentials_digest(key, token) != self.digest:
            raise CommandError(
                f"the key or token of the host {self.id} is damaged; delete "
                f"{self.path(directory)}, and run `smartgw init --app` again"
            )

    def save(self, directory: MachineDirectory) -> None:
        """Have the supervisor run the host. Raises OSError."""
        directory.deliver(self.path(directory), json.dumps(with_checksum(asdict(self))))

    @classmethod
    def load_all(cls, directory: MachineDirectory) -> dict[str, Self]:
        """Return the machine's hosts by app. Raises OSError or CommandError."""
        hosts = {}
        for path in directory.managed.glob("app-*.json"):
            try:
                host = cls(**verified(json.loads(path.read_bytes())))
            except ValueError, TypeError:
                raise CommandError(
                    f"{path} is damaged; delete it, and run `smartgw init --app` again"
                ) from None
            hosts[host.app] = host
        return hosts


def credentials_digest(key: bytes, token: bytes) -> str:
    """Return a hash of the contents of a host's key file and token file."""
    return hashlib.sha256(key + token).hexdigest()


def join_token_ids(api: ApiClient) -> set[str]:
    """Return the IDs of the join tokens whose hosts are not revoked. Raises CommandError."""
    tokens = api.list_all(JOIN_TOKENS_PATH, "tokens")["tokens"]
    return {token["token_id"] for token in tokens if token["hosts"] or not token["used"]}


class LocalHostsStep:
    """Runs each saved host for as long as its join token exists."""

    name = "apps"

    def __init__(self) -> None:
        self._hosts: dict[str, LocalHost] = {}
        self._revoked: set[str] = set()
        self._next_check = 0.0
        self._gateway_url = ""

    async def reconcile(self, machine: LocalMachine) -> None:
        if machine.api.token is None and not machine.is_serving:
            return  # a host that started before the gateway would back off
        hosts = LocalHost.load_all(machine.directory)
        if hosts and time.monotonic() > self._next_check:
            api = ApiClient(machine.api).with_timeout(_CHECK_SECONDS)
            with suppress(CommandError):  # hosts must also run while NATS is down
                valid = await asyncio.to_thread(join_token_ids, api)
                self._revoked = {host.token_id for host in hosts.values()} - valid
            self._next_check = time.monotonic() + _CHECK_SECONDS
        moved = self._gateway_url != _gateway_url(machine)
        self._gateway_url = _gateway_url(machine)
        for app, host in self._hosts.items():
            current = hosts.get(app)
            is_same_host = current is not None and replace(current, url=host.url) == host
            if moved or not is_same_host or host.token_id in self._revoked:
                await machine.services.stop(HOST_PREFIX + app)
            elif current != host:
                machine.services.retire_host(HOST_PREFIX + app)
        self._hosts = hosts
        for app, host in hosts.items():
            if host.token_id not in self._revoked:
                await machine.services.ensure(HOST_PREFIX + app, _command(machine, host))
        # This comes last, so that one host's damage does not keep the others from running.
        for host in hosts.values():
            if host.token_id not in self._revoked:
                host.check_credentials(machine.directory)

    async def close(self) -> None:
        """Do nothing, because the supervisor stops all services."""


def _gateway_url(machine: LocalMachine) -> str:
    return machine.record.host_url(machine.local_address)


def _command(machine: LocalMachine, host: LocalHost) -> list[str]:
    return smartgw_command(
        sys.executable,
        "host",
        host.url,
        f"--app={host.app}",
        f"--id={host.id}",
        f"--key={machine.directory.host_key(host.id)}",
        f"--token-file={machine.directory.host_token(host.id)}",
        f"--tunnel={_gateway_url(machine)}",
        f"--pin={keyfile.load(machine.directory.cluster_key).public_key.text}",
    )
