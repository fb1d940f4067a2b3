"""The place where a gateway in a container leaves join tokens for other containers."""

import base64
import json
import os
import re
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, Protocol

from smartgw.client.errors import CommandError
from smartgw.features.gateways.addresses import check_address
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import write_if_changed
from smartgw_hosts.containers.kubernetes import client, credentials
from smartgw_hosts.files import write_atomic

type Slot = Literal["agent", "gateway", "controller"]
"""The agents' token, a token for one more gateway, or the Kubernetes controller's API token.

Agents must be able to read only theirs.
"""

REQUEST: Final = re.compile(r"requested ([A-Za-z0-9+/]{43}=)")
"""What a machine that wants to join writes into the `gateway` slot, with an X25519 key.

The answer is a token encrypted to that key, so only those who can write the slot can join. The
Kubernetes controller can read it, like every Secret.
"""

_SECRET_PREFIX: Final = "secret:"


class TokenStore(Protocol):
    """Holds one text for each slot. The methods raise CommandError or OSError."""

    async def read(self, slot: Slot) -> str:
        """Return the slot's text, which is empty if nothing has been written."""

    async def write(self, slot: Slot, text: str) -> None: ...


@dataclass(frozen=True, slots=True)
class FileStore:
    """Keeps each token in a file of a shared directory."""

    directory: Path

    async def read(self, slot: Slot) -> str:
        try:
            return (self.directory / slot).read_text(errors="replace").strip()
        except FileNotFoundError:
            return ""

    async def write(self, slot: Slot, text: str) -> None:
        # An agent may run as another user of the same group.
        write_atomic(self.directory / slot, f"{text}\n", mode=0o640 if slot == "agent" else 0o600)


@dataclass(frozen=True, slots=True)
class SecretStore:
    """Keeps each token under the key `token` of the existing Kubernetes Secret `NAME-SLOT`."""

    name: str

    async def read(self, slot: Slot) -> str:
        data = await self._request(slot, None)
        return base64.b64decode(data.get("token") or "").decode(errors="replace").strip()

    async def write(self, slot: Slot, text: str) -> None:
        await self._request(slot, {"data": {"token": base64.b64encode(text.encode()).decode()}})

    async def _request(self, slot: Slot, patch: dict[str, object] | None) -> dict[str, str]:
        """Read or patch a Secret, and return its data."""
        secret = await _request_object("Secret", f"{self.name}-{slot}", patch)
        return dict(secret.get("data") or {})


async def load_balancer_address(service: str) -> str:
    """Return the address of a Kubernetes Service's load balancer. Raises CommandError."""
    status = (await _request_object("Service", service)).get("status", {})
    for entry in status.get("loadBalancer", {}).get("ingress", ()):
        with suppress(ValueError):
            return check_address(entry.get("ip") or entry.get("hostname", ""))
    raise CommandError(
        f"the Service {service} has no load balancer yet; see `kubectl describe service {service}`"
    )


async def _request_object(
    kind: str, name: str, patch: dict[str, object] | None = None
) -> dict[str, Any]:
    """Read or patch a Kubernetes object in the pod's namespace. Raises CommandError."""
    method = "GET" if patch is None else "PATCH"
    try:
        namespace = (credentials.SERVICE_ACCOUNT / "namespace").read_text()
        path = client.Resource("v1", kind, f"{kind.lower()}s").path(namespace, name)
        async with client.Client(credentials.load_credentials()) as api:
            return dict(await api.request(method, path, patch))
    except (client.ApiError, credentials.CredentialsError, OSError) as error:
        raise CommandError(
            f"cannot use the {kind} {name} ({error}); it must exist, and the pod's service "
            f"account needs permission to {method.lower()} it"
        ) from None


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenSharing:
    """The options of `smartgw init --token-store`, which the supervisor reads from a file.

    Attributes:
        location: An absolute directory, or `secret:NAME`.
        apps: The patterns of the apps that agents may serve.
        hostnames: The patterns of the hostnames that labels may request.
        auto_join: Whether a machine that requests a gateway token gets one.
        controller: Whether the store has an API token for `smartgw controller`.
        controller_tenants: The tenants that this token acts for, besides the default tenant.
        peer_service: The Kubernetes Service through which other clusters reach this machine.
        policy_dir: The absolute directory of the files that declare policies.
    """

    location: str
    apps: list[str]
    hostnames: list[str]
    auto_join: bool
    controller: bool = False
    controller_tenants: list[str] = field(default_factory=list)
    peer_service: str | None = None
    policy_dir: str | None = None

    @property
    def store(self) -> TokenStore:
        if self.location.startswith(_SECRET_PREFIX):
            return SecretStore(self.location.removeprefix(_SECRET_PREFIX))
        return FileStore(Path(self.location))

    def save(self, directory: MachineDirectory) -> None:
        write_if_changed(directory.token_sharing, json.dumps(asdict(self)))

    @classmethod
    def load(cls, directory: MachineDirectory) -> TokenSharing | None:
        try:
            return cls(**json.loads(directory.token_sharing.read_bytes()))
        except FileNotFoundError:
            return None


def check_location(text: str) -> str:
    """Validate and normalize the value of `--token-store`. Raises CommandError."""
    if text.startswith(_SECRET_PREFIX):
        return text
    if not (os.path.isdir(text) and os.access(text, os.W_OK)):
        raise CommandError(f"--token-store: {text} is neither a writable directory nor secret:NAME")
    return os.path.abspath(text)
