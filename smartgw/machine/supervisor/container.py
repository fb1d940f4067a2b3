"""The steps for a machine that runs in a container, as `smartgw init --token-store` starts it."""

import asyncio
import json
import logging
import secrets
import sys
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from smartgw.base.permissions import DEFAULT_TENANT, TENANT_HEADER
from smartgw.client.client import ApiClient, ApiEndpoint, Unreachable, segment, send_api_request
from smartgw.client.errors import CommandError
from smartgw.client.files import is_toml, read_source
from smartgw.control.api.models import parse_unix_time
from smartgw.features.apps.holders import SERVED_LABEL
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import write_if_changed
from smartgw.features.gateways.membership import MEMBERSHIP_PATH
from smartgw.features.gateways.sealing import seal
from smartgw.features.hosts.tokens import (
    AGENT_TOKEN_PREFIX,
    JOIN_TOKENS_PATH,
    SECRET_BYTES,
    token_text,
)
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor import controller_token
from smartgw.machine.supervisor.services import GATEWAY
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw.machine.supervisor.token_store import REQUEST, TokenSharing, load_balancer_address
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.addresses import format_authority, parse_address
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.shell import shell
from smartgw_hosts.tasks import cancel_and_wait

SYNC_SECONDS: Final = 4.0
"""Less than the time between two idle rounds, so that each of them syncs."""
GATEWAY_TOKEN_SECONDS: Final = 300
_MAX_ECHO_BYTES: Final = 1 << 20

_log = logging.getLogger(__name__)


class _BackgroundStep(ABC):
    """Syncs in the background, so that a slow Kubernetes API does not delay the other steps."""

    def __init__(self) -> None:
        self._task: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        self._due = 0.0

    async def reconcile(self, machine: LocalMachine) -> None:
        if self._task is not None and self._task.done():
            self._error = self._task.exception()
            self._task = None
        if self._task is None and time.monotonic() >= self._due:
            sharing = TokenSharing.load(machine.directory)
            if sharing is not None:
                self._task = asyncio.create_task(self._sync(machine, sharing))  # noqa: TID251 - the next round reads the result
            else:
                self._error = None
        if self._error is not None:
            raise self._error.with_traceback(None)

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    @abstractmethod
    async def _sync(self, machine: LocalMachine, sharing: TokenSharing) -> None: ...


class LoadBalancerStep(_BackgroundStep):
    """Follows the address at which other clusters reach this machine."""

    name = "load balancer"

    async def _sync(self, machine: LocalMachine, sharing: TokenSharing) -> None:
        self._due = time.monotonic() + SYNC_SECONDS
        record = machine.record
        address = await load_balancer_address(sharing.peer_service) if sharing.peer_service else ""
        if address != record.load_balancer:
            changed = replace(record, load_balancer=address)
            MembershipOverrides(machine.directory).set_addresses(changed, recorded=record.address)


class TokensAndPoliciesStep(_BackgroundStep):
    """Keeps the token store's tokens valid, answers requests to join, and stores policy files.

    Each cluster has its own store and files, which only its oldest machine handles. Kubernetes
    updates each pod's copy of the files at a different time, so several writers would conflict.
    """

    name = "tokens and policies"

    async def _sync(self, machine: LocalMachine, sharing: TokenSharing) -> None:
        record = machine.record
        neighbors = [each for each in machine.membership.active if each.cluster == record.cluster]
        if neighbors[:1] != [record]:
            return
        # An outdated copy of the state could lack the token, which would look like a revocation.
        if not await asyncio.to_thread(_is_live, machine.api):
            return
        self._due = time.monotonic() + SYNC_SECONDS
        store = sharing.store
        stored = await store.read("agent")
        current = await asyncio.to_thread(_ensure_agent_token, machine, sharing, stored)
        if current != stored:
            await store.write("agent", current)
        if sharing.auto_join and (request := REQUEST.fullmatch(await store.read("gateway"))):
            body = {"role": "gateway", "ttl_seconds": GATEWAY_TOKEN_SECONDS}
            created = await asyncio.to_thread(ApiClient(machine.api).post, JOIN_TOKENS_PATH, body)
            # A pod often cannot reach the load balancers of its own cluster.
            url = parse_address(f"https://{format_authority(record.address, record.ports.peers)}")
            invitation = replace(Invitation.find(created["join"]), url=url)
            await store.write("gateway", seal(request[1], invitation.encode().encode()))
        api_token = await store.read("controller") if sharing.controller else None
        renewed = await asyncio.to_thread(_renew_controller_token, machine, sharing, api_token)
        if renewed is not None:
            await store.write("controller", renewed)
        if sharing.policy_dir:  # last, so that an invalid file does not hold up the tokens
            await asyncio.to_thread(_store_changed_policies, machine, Path(sharing.policy_dir))


def _store_changed_policies(machine: LocalMachine, folder: Path) -> None:
    """Store the files that have changed, so that a restart never undoes `smartgw policies set`.

    Raises:
        CommandError: Some files were not stored. Their policies are as they were before.
        OSError: The folder cannot be read.
    """
    record = machine.directory.policy_files
    previous = json.loads(record.read_bytes()) if record.exists() else {}
    texts = {}
    errors = []
    for path in sorted(folder.iterdir()):
        if path.suffix in (".toml", ".json") and not path.name.startswith("."):
            try:
                texts[path.name] = _store_policy(machine.api, path, previous.pop(path.name, None))
            except CommandError as error:
                errors.append(str(error))
    for name in previous:
        _log.warning("%s was removed, but its policy stays until `smartgw policies delete`", name)
    write_if_changed(record, json.dumps(texts))
    if errors:
        raise CommandError("; ".join(errors))


def _store_policy(api: ApiEndpoint, path: Path, previous_text: str | None) -> str:
    """Store a file `[TENANT.]NAME.*` if it has changed. Return its text. Raises CommandError."""
    _, text = read_source(str(path))
    if text != previous_text:
        prefix, _, name = path.stem.rpartition(".")
        tenant = prefix or DEFAULT_TENANT
        # Without `force`, so that a truncated or mistaken file cannot take a guard from an app.
        response = send_api_request(
            api,
            "PUT",
            f"/api/v3/policies/{segment(name)}?tenant={segment(tenant)}",
            text.encode(),
            {
                "Content-Type": "application/toml"
                if is_toml(path.name, text)
                else "application/json"
            },
        )
        if response.status not in (200, 201):
            message = f"{path}: {response.error}"
            if response.detail("reason") == "needs_force":
                message += shell(
                    t"; run: smartgw policies set {name} --tenant {tenant} -f {path} --force"
                )
            raise CommandError(message)
    return text


def _is_live(api: ApiEndpoint) -> bool:
    """Return whether the gateway is running and follows NATS."""
    with suppress(Unreachable):
        if api.token:
            response = ApiClient(api).request("GET", MEMBERSHIP_PATH)
            return response.status == 200 and bool(response.body["live"])
    return False


def _ensure_agent_token(machine: LocalMachine, sharing: TokenSharing, stored: str) -> str:
    """Return the agents' token with the current addresses and keys. Raises CommandError.

    The secret in `stored` is kept unless it was revoked, so that running agents are not affected.
    """
    api = ApiClient(machine.api)
    cluster = machine.record.cluster
    path = f"{JOIN_TOKENS_PATH}/"
    managed: dict[str, Any] = {
        token["token_id"]: token
        for token in api.list_all(JOIN_TOKENS_PATH, "tokens")["tokens"]
        if token["cluster"] == cluster and token["token_id"].startswith(AGENT_TOKEN_PREFIX)
    }
    secret = ""
    with suppress(ValueError):
        secret = JoinToken.parse(stored).secret
    token_id = secret.partition(".")[0]
    record = managed.pop(token_id, None)
    for other_id in managed:
        api.delete(path + other_id)
    keeps_secret = record is not None
    wanted = ({*sharing.apps}, {*sharing.hostnames})
    if record is not None and ({*record["apps"]}, {*record["hostnames"]}) != wanted:
        api.delete(path + token_id)  # a token cannot be modified, but its agents enroll again
        keeps_secret = record["used"] == len(record["hosts"])  # a revoked agent must not
        record = None
    if not keeps_secret:
        token_id = AGENT_TOKEN_PREFIX + secrets.token_hex(6)
        secret = token_text(token_id, secrets.token_bytes(SECRET_BYTES))
    if record is None:
        scope = {"apps": sharing.apps, "hostnames": sharing.hostnames}
        api.post(JOIN_TOKENS_PATH, {"ephemeral": True, **scope, "secret": secret})
    keys = next(entry.keys for entry in machine.membership.clusters if entry.id == cluster)
    return JoinToken(
        cluster=cluster,
        # Agents run next to the gateways, so they need no public address.
        urls=tuple(
            member.host_url(member.address)
            for member in machine.membership.active
            if member.cluster == cluster
        ),
        pins=tuple(map(PublicKey.parse, keys)),
        secret=secret,
        apps=tuple(sharing.apps),
        single_use=False,
    ).encode()


def _renew_controller_token(
    machine: LocalMachine, sharing: TokenSharing, stored: str | None
) -> str | None:
    """Return a new API token for the controller if it needs one. Raises CommandError."""
    api = ApiClient(machine.api)
    prefix = controller_token.name_prefix(machine.record.cluster)
    tokens = api.list_all("/api/v3/tokens", "tokens")["tokens"]
    expiries = {
        token["name"]: parse_unix_time(token["expires"]) for token in tokens if token["expires"]
    }
    plan = controller_token.plan(expiries, prefix=prefix, stored=stored, now=time.time())
    for name in plan.revoke:
        api.delete(f"/api/v3/tokens/{name}")
    if stored is None:
        return None
    granted: set[str] = set()
    for token in tokens:
        if stored.endswith(f"_{token['name']}") and (scope := token["tenant"]):
            granted = {scope} if isinstance(scope, str) else set(scope)
    tenants = {DEFAULT_TENANT, *sharing.controller_tenants}
    # The controller must be able to delete what it created for a tenant that it no longer serves.
    tenants |= {tenant for tenant in granted - tenants if _has_controller_records(api, tenant)}
    while plan.create or tenants != granted:
        body = {
            "name": prefix + secrets.token_hex(4),
            "permissions": ["read", "write", "controller"],
            "tenant": sorted(tenants),
            "ttl": controller_token.LIFETIME_SECONDS,
        }
        response = api.request("POST", "/api/v3/tokens", body)
        if response.detail("reason") != "name_taken" or response.detail("tenant") not in tenants:
            return str(api.result(response)["token"])
        # This tenant was deleted, which must not make the token expire for all the others.
        tenants.remove(response.detail("tenant"))
    return None


def _has_controller_records(api: ApiClient, tenant: str) -> bool:
    lists = {
        "apps": f"/api/v3/apps?limit=1&label={SERVED_LABEL}",
        "listeners": "/api/v3/listeners?limit=1",
        "certificates": "/api/v3/certificates?renew=false&limit=1",
    }
    headers = {TENANT_HEADER: tenant}
    return any(
        api.result(api.request("GET", path, headers=headers))[key] for key, path in lists.items()
    )


class LogEchoStep:
    """Copies the gateway's log to stderr, where `docker logs` and `kubectl logs` find it."""

    name = "log echo"

    def __init__(self) -> None:
        self._directory: MachineDirectory | None = None
        self._offset: int | None = None

    async def reconcile(self, machine: LocalMachine) -> None:
        if machine.directory.token_sharing.exists():
            self._directory = machine.directory
            self._echo()

    async def close(self) -> None:
        self._echo()

    def _echo(self) -> None:
        if self._directory is None:
            return
        log = self._directory.log(GATEWAY)
        size = log.stat().st_size if log.exists() else 0
        if self._offset is None:  # the first round runs before the gateway starts
            self._offset = size
        if size == self._offset:
            return
        with log.open("rb") as file:
            file.seek(0 if size < self._offset else self._offset)  # the log may have been rotated
            sys.stderr.buffer.write(file.read(_MAX_ECHO_BYTES))
            sys.stderr.buffer.flush()
            self._offset = file.tell()
