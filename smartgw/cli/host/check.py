"""`smartgw host --check`: tests each step that a working host requires.

The check announces the host and then withdraws it. If the host is already running, the running
process is checked instead, because a second instance would replace it.
"""

import asyncio
import errno
import http.client
import json
import os
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AsyncExitStack, aclosing, suppress
from pathlib import Path
from typing import Any

from smartgw.cli.host.options import Direct, Host
from smartgw.client.client import ApiEndpoint, Unreachable, send_api_request
from smartgw.client.output import width, with_label, wrap_line
from smartgw_hosts import keyfile
from smartgw_hosts.agent import FIRST_CHALLENGE_SECONDS, HostAgent
from smartgw_hosts.deploy.app_check import CheckResult, check_app
from smartgw_hosts.joining.client import describe_failure
from smartgw_hosts.joining.renewal import Renewal
from smartgw_hosts.nats_client.client import NatsUnavailable
from smartgw_hosts.nats_client.user_key import user_key
from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.enrollment import enrollment_command
from smartgw_hosts.protocol.ids import ANY_CLUSTER
from smartgw_hosts.protocol.refusals import ChallengeRefusal
from smartgw_hosts.sidecar.model_servers import ANY_DEPLOYMENT
from smartgw_hosts.sidecar.options import read_app_address
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.server import Sidecar
from smartgw_hosts.tunnel.dial import TunnelRefused

NATS_CONNECT_TIMEOUT = 7.0
"""The timeout in seconds for connecting to NATS. A single attempt can take 6 s."""
PROPAGATION_TIMEOUT = 3.0
"""Seconds to wait for a gateway to receive the announcement, or for the cluster list."""
_POLL_INTERVAL = 0.05
_UNTRUSTED_REASONS = ("not_enrolled", "wrong_cluster", "expired_enrollment", "key_changed")


type HostFactory = Callable[[], tuple[HostAgent, Sidecar]]


async def check(host: Host, direct: Direct, create_host: HostFactory) -> int:
    """Check a host that listens for gateway connections, and return the exit code."""
    return await print_steps(_Check(host, direct).steps(create_host), as_json=host.options.json)


async def print_steps(results: AsyncGenerator[CheckResult], *, as_json: bool) -> int:
    """Print one line per step, stopping at the first failure, and return the exit code."""
    async with aclosing(results) as steps:
        async for step in steps:
            if as_json:
                result = {"step": step.name, "ok": not step.fix, "text": step.text}
                advice = {"fix": step.fix or None, "warning": step.warning or None}
                print(json.dumps(result | advice), flush=True)
            else:
                print("\n".join(_lines(step)), flush=True)
            if step.fix:
                return 1
    return 0


def _lines(step: CheckResult) -> Iterator[str]:
    """Yield a step's result and fix. Terminal output is wrapped, except for text to copy."""
    label = f"{'failed' if step.fix else 'ok':<7} {step.name:<11} "
    yield from with_label(label, step.text)
    if step.warning:
        yield from with_label(f"warning {step.name:<11} ", step.warning)
    if step.fix:
        advice, _, command = step.fix.rstrip().partition("\n\n")
        yield ""
        for line in advice.splitlines():
            yield from wrap_line(line, width())
        yield from ("", command) if command else ()


class _Check:
    """Runs the checks for a listening host, in order."""

    def __init__(self, host: Host, direct: Direct) -> None:
        self._host = host
        self._direct = direct
        self._gateways = [ApiEndpoint(url) for url in host.options.gateway]

    async def steps(self, create_host: HostFactory) -> AsyncGenerator[CheckResult]:
        """Yield the result of each step. The caller stops after the first failure."""
        host = self._host
        for server in upstream_servers(host):
            yield await check_app(server, http2=host.options.http2)
        yield check_key(host)
        try:
            agent, sidecar = create_host()
        except OSError as error:
            detail = f"{error.filename}: {error.strerror}"
            yield CheckResult("options", detail, "check the file path")
            return
        except ValueError as error:
            yield CheckResult("options", str(error), "check the corresponding option")
            return
        async with AsyncExitStack() as stack:
            if agent.renewal is not None:
                stack.push_async_callback(agent.renewal.stop)
                yield await _check_token(agent.renewal)
            try:
                await stack.enter_async_context(sidecar)
            except OSError as error:
                yield await self._port_in_use(error)
                stack.push_async_callback(agent.guard.stop)
                agent.guard.start()
                for step in () if host.join else await self._check_running_host():
                    yield step
            else:
                yield CheckResult("port", f"can listen on {self._direct.listen.authority}")
                await stack.enter_async_context(agent)
                async for step in self._check_new_host(agent):
                    yield step
            for app in host.apps:
                yield await self._check_owner(agent, app)

    # ---- a host started for this check ----

    async def _check_new_host(self, agent: HostAgent) -> AsyncGenerator[CheckResult]:
        host, servers = self._host, ", ".join(agent.nats.addresses)
        if not await _wait_until(lambda: agent.nats_connected, NATS_CONNECT_TIMEOUT):
            fix = "start NATS, or check --nats, --nats-nkey and --nats-ca"
            if host.join:
                fix = f"allow connections from this machine to {servers}, or use a tunnel"
            elif "authorization violation" in agent.nats.last_error.lower():
                fix = _authorization_fix(host.options.nats_nkey)
            yield CheckResult("nats", agent.nats.last_error or f"{servers} is not responding", fix)
            return
        yield CheckResult("nats", f"connected: {servers}")
        yield await self._check_announcement(agent)
        await _wait_until(lambda: agent.responder.signed_at is not None, FIRST_CHALLENGE_SECONDS)
        if agent.responder.signed_at is not None:
            yield CheckResult(
                "enrolled", f"a gateway of cluster {self._direct.cluster} trusts this key"
            )
            yield CheckResult(
                "challenged", f"this host passed the key challenge at {self._direct.announce}"
            )
            return
        view = await self._fetch_host()
        if view is not None:
            for step in self._results_for(view):
                yield step
            return
        reason, command = agent.diagnose()
        text = f"no gateway has challenged this host for {FIRST_CHALLENGE_SECONDS:.0f} s"
        yield CheckResult("enrolled", text, f"{reason}\n\n{command}")

    async def _check_announcement(self, agent: HostAgent) -> CheckResult:
        """Check that NATS accepts the announcement and, if possible, that a gateway receives it."""
        host = self._host
        subject = f"smartgw.{self._direct.cluster}.host.{host.id}.>"
        try:
            await agent.nats.ping()
        except NatsUnavailable as error:
            return CheckResult("announced", str(error), "check whether NATS is overloaded")
        if agent.nats.last_error:
            fix = f"allow this host's NATS user to publish to {subject}"
            return CheckResult("announced", agent.nats.last_error, fix)
        deadline = time.monotonic() + PROPAGATION_TIMEOUT
        while self._gateways and await self._fetch_host() is None:
            if not await self._can_query_hosts():
                break
            if time.monotonic() > deadline:
                return CheckResult(
                    "announced",
                    (
                        f"NATS accepted the announcement, but {self._gateways[0].address} does "
                        f"not list host {host.id}"
                    ),
                    (
                        "that gateway either uses different NATS servers or rejects this host's "
                        "announcements; run `smartgw status --gateways` there to see rejections "
                        "by reason"
                    ),
                )
            await asyncio.sleep(_POLL_INTERVAL)
        return CheckResult("announced", f"as {host.id}, for {', '.join(map(ascii, host.apps))}")

    # ---- a host that is already running ----

    async def _port_in_use(self, error: OSError) -> CheckResult:
        address = self._direct.listen.authority
        if error.errno == errno.EADDRINUSE and await asyncio.to_thread(self._is_this_host):
            return CheckResult(
                "port", f"this host is already running on {address}; checking the running process"
            )
        text = error.strerror or str(error)
        return CheckResult(
            "port",
            f"{address}: {text}",
            "stop the process that uses this port, or choose another address with --listen",
        )

    def _is_this_host(self) -> bool:
        """Challenge the program at this host's address to find out whether it is this host."""
        host, identity = self._host, keyfile.load(self._host.key)
        now_ms = time.time_ns() // 1_000_000
        probe = challenge.Challenge(
            nonce=os.urandom(challenge.NONCE_BYTES),
            gateway_id="check",
            cluster_id=self._direct.cluster,
            host_id=host.id,
            address=self._direct.announce,
            key=identity.public_key,
            issued_ms=now_ms,
        )
        body = challenge.request(probe).partition(b"\r\n\r\n")[2]
        ip = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(
            self._direct.listen.host, self._direct.listen.host
        )
        connection = http.client.HTTPConnection(ip, self._direct.listen.port, timeout=2)
        try:
            connection.request("POST", challenge.PATH.decode(), body)
            response = connection.getresponse()
            verdict = challenge.verify_response(
                probe, response.status, response.read(challenge.MAX_CHALLENGE_BYTES)
            )
            return verdict.ok or verdict.refusal is ChallengeRefusal.UNTRUSTED
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()

    async def _check_running_host(self) -> list[CheckResult]:
        view = await self._fetch_host()
        no_status = CheckResult(
            "enrolled",
            "cannot get the running host's status from any gateway",
            (
                "check the host's log, which warns if no gateway challenges it; or stop the host "
                "and check again; or run this with --gateway on a gateway's machine, as the "
                "gateway's user"
            ),
        )
        return [no_status] if view is None else self._results_for(view)

    # ---- the gateway's view ----

    async def _can_query_hosts(self) -> bool:
        """Return whether any gateway lets us list hosts, as a local gateway does."""
        return any(
            [await asyncio.to_thread(_can_read_hosts, gateway) for gateway in self._gateways]
        )

    async def _fetch_host(self) -> dict[str, Any] | None:
        """Return the gateway's view of this host, or None."""
        for gateway in self._gateways:
            with suppress(Unreachable):
                path = f"/api/v3/hosts/{self._host.id}"
                response = await asyncio.to_thread(send_api_request, gateway, "GET", path)
                if response.status == 200 and isinstance(response.body, dict):
                    return response.body
        return None

    def _results_for(self, view: dict[str, Any]) -> list[CheckResult]:
        """Convert the gateway's view of this host into check results."""
        host, reason = self._host, str(view["reason"])
        summary = f"the gateway reports: {view['state']}, {reason}"
        if view["detail"]:
            summary += f" ({view['detail']})"
        if reason in _UNTRUSTED_REASONS:
            key = keyfile.load(host.key).public_key
            command = enrollment_command(host.id, key, self._direct.cluster, host.apps)
            return [CheckResult("enrolled", summary, f"enroll it on a gateway:\n\n{command}")]
        trusted = CheckResult(
            "enrolled", f"a gateway of cluster {self._direct.cluster} trusts this key"
        )
        if view["state"] == "healthy":
            return [
                trusted,
                CheckResult(
                    "challenged", f"{host.id} passed the key challenge at {self._direct.announce}"
                ),
            ]
        fix = (
            f"see {reason.partition(':')[0]!r} in docs/reference/host-states.md; "
            f"gateways connect to {self._direct.announce}"
        )
        return [trusted, CheckResult("challenged", summary, fix)]

    async def _check_owner(self, agent: HostAgent, app: str) -> CheckResult:
        """Report the app's owner cluster and whether it has a healthy host for the app."""
        cluster, app_name = self._direct.cluster, ascii(app)[1:-1]
        if self._host.options.gateway:
            await _wait_until(lambda: agent.owner_of(app) is not None, PROPAGATION_TIMEOUT)
        owner = agent.owner_of(app)
        if owner is None:
            return CheckResult("owner", f"unknown for {app_name}; pass --gateway to look it up")
        if owner == ANY_CLUSTER:
            return CheckResult("owner", f"any cluster serves {app_name}, including this one")
        if owner == cluster:
            return CheckResult("owner", f"{cluster} owns {app_name}: reads and writes come here")
        text = (
            f"{owner} owns {app_name}: its hosts handle writes, and this host is a fallback for "
            "reads"
        )
        return CheckResult("owner", text)


async def _check_token(renewal: Renewal) -> CheckResult:
    """Check that a gateway enrolls the host and issues NATS credentials."""
    try:
        await renewal.check_in()
    except (OSError, TunnelRefused) as error:
        return CheckResult("token", "no gateway issued NATS credentials", describe_failure(error))
    return CheckResult("token", "a gateway accepts this host and has issued NATS credentials")


def upstream_servers(host: Host) -> list[Provider]:
    """Return the upstream options for the app and for each named `--deployment` server."""
    app = host.provider
    assert app is not None
    urls = [url for name, url in host.options.deployment if name != ANY_DEPLOYMENT]
    return [app, *(app.for_server(read_app_address(url)) for url in urls)]


def check_key(host: Host) -> CheckResult:
    """Check that the host's key can be read."""
    try:
        key = keyfile.load(host.key).public_key
    except keyfile.KeyFileError as error:
        return CheckResult("key", str(error), "pass this host's key file with --key")
    return CheckResult("key", f"{host.key}: {key.text}")


def _can_read_hosts(gateway: ApiEndpoint) -> bool:
    with suppress(Unreachable):
        # Like the status, the details of a host require a platform token.
        return send_api_request(gateway, "GET", "/api/v3/status").status == 200
    return False


def _authorization_fix(seed_file: Path | None) -> str:
    """Return what to do when NATS rejects the host's credentials."""
    if seed_file is None:
        return "NATS requires valid credentials: pass the host's NKey seed with --nats-nkey FILE"
    return (
        f"add this host's public NKey {user_key(seed_file)} to the users in nats.conf on every "
        "NATS server, then reload the servers"
    )


async def _wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Wait up to `seconds` for a condition, and return whether it became true."""
    deadline = time.monotonic() + seconds
    while True:
        if condition() or time.monotonic() > deadline:
            return condition()
        await asyncio.sleep(_POLL_INTERVAL)
