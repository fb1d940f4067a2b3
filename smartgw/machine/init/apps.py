"""Checks and connects the apps of `smartgw init --app`, and reports when they are served."""

import asyncio
import os
import secrets
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Self

from smartgw.base.hostnames import canonical_hostname
from smartgw.base.reserved_names import Reserved, default_label
from smartgw.client.client import ApiClient, segment
from smartgw.client.errors import CommandError
from smartgw.client.output import print_error
from smartgw.client.parser import app_address
from smartgw.features.apps.cli.access import access_lines, attach_policy, prepared_policy
from smartgw.features.certificates.advice import retry_command
from smartgw.features.certificates.data.validity import format_time
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import read_status
from smartgw.features.gateways.records import Machine
from smartgw.features.hosts.tokens import (
    JOIN_TOKENS_PATH,
)
from smartgw.machine.supervisor.local_hosts import LocalHost, credentials_digest, join_token_ids
from smartgw_hosts import keyfile
from smartgw_hosts.deploy.checks import BrokenVersion, Checks, verify
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.protocol.identity import SEED_BYTES
from smartgw_hosts.resolver import app_lookup
from smartgw_hosts.shell import shell
from smartgw_hosts.sidecar.options import expand_port
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool

if TYPE_CHECKING:
    from smartgw.client.api_types import AppResource

_CERTIFICATES: Final = "/api/v3/certificates"
_MAX_RETRIES: Final = 20
"""The certificates that one query retries, so that `init` cannot use up the CA's rate limits."""
_WAIT_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.25
_SLOW_POLL_SECONDS: Final = 2.0
_CONNECT_SECONDS: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class AppOption:
    """An app to serve at `NAME.DOMAIN` and at its additional `hostnames`."""

    name: str
    hostnames: tuple[str, ...]
    address: Address

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `NAME[,HOSTNAME...]=URL`. Raises ValueError."""
        names, equals, url = text.partition("=")
        name, *hostnames = names.split(",")
        if not equals or default_label(name) is None:
            raise ValueError(
                "expected NAME=URL or NAME,HOSTNAME=URL, such as shop=3000; NAME "
                "may contain only lowercase letters, digits and hyphens"
            )
        return cls(
            name=name,
            hostnames=tuple(map(canonical_hostname, hostnames)),
            address=app_address(expand_port(url)),
        )


def check_apps(apps: Sequence[AppOption], domain: str) -> None:
    """Raise ValueError unless an installation with the base domain can serve all the names."""
    reserved = Reserved.of([domain], [f"api.{domain}"])
    for app in apps:
        canonical_hostname(f"{app.name}.{domain}")
        if reserved.has_label(app.name):
            raise ValueError(f"the gateway itself uses {app.name}.{domain}; choose another name")
        for hostname in filter(reserved.has_hostname, app.hostnames):
            raise ValueError(
                f"{hostname} belongs to the base domain, where apps are served at NAME.{domain}; "
                f"omit it, or use a base domain such as --domain apps.{domain}"
            )
    for name, count in Counter(name for app in apps for name in (app.name, *app.hostnames)).items():
        if count > 1:
            raise ValueError(f"{name} is given {count} times; give each name once")


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """One of the hostnames at which an app is served. `access` says who can reach the app."""

    app: AppOption
    host_id: str
    hostname: str
    url: str
    access: str


def https_url(hostname: str, machine: Machine) -> str:
    port = "" if machine.ports.https == 443 else f":{machine.ports.https}"
    return f"https://{hostname}{port}/"


def check_new_version(
    api: ApiClient, directory: MachineDirectory, machine: Machine, app: AppOption, *, compares: bool
) -> None:
    """Raise CommandError if a running app's new URL fails the checks of a deploy.

    A container's command is its whole configuration, so it is not checked when it starts.
    """
    host = LocalHost.load_all(directory).get(app.name)
    if host is None or host.url == str(app.address) or _is_in_foreground(directory):
        return
    old_address = app_address(host.url)
    response = api.request("GET", f"/api/v3/apps/{app.name}")
    if response.status == 404 or not _is_listening(old_address):
        return  # no visitor has anything to lose
    record = api.result(response)
    served = [name for name in record["served"] if not name.startswith("*")]
    # An app may allow only the hostname that its owner has chosen.
    hostname = next((name for name in served if name in record["hostnames"]), None)
    checks = Checks(
        skip_comparison=not compares,
        url=https_url(hostname or served[0], machine) if served else "",
        is_public=record["access"]["level"] == "public",
    )
    try:
        asyncio.run(_verify(old_address, app.address, checks))
    except BrokenVersion as error:
        raise CommandError(f"{error}. Requests for {app.name} still go to {host.url}") from None


async def _verify(old: Address, new: Address, checks: Checks) -> None:
    def pool_at(address: Address) -> closing[AppPool]:
        return closing(AppPool(address.host, address.port, provider=Provider(address)))

    with pool_at(old) as old_pool, pool_at(new) as new_pool:
        await verify(old_pool, new_pool, checks, lambda text: print(text, file=sys.stderr))


def connect_app(
    api: ApiClient,
    directory: MachineDirectory,
    machine: Machine,
    app: AppOption,
    *,
    policy: str | None,
    read_hash: Callable[[str], str],
) -> list[Site]:
    """Register an app unless it exists, and have the supervisor run a host for it.

    For an app that this machine already serves, only the URL is updated, so that repeating the
    command cannot bring back a hostname that the operator has deleted. A deleted app stays deleted,
    because it would return without its guards. A revoked host stays revoked if this process is the
    supervisor, because a container repeats its command at every start.

    `policy` is the value of `--policy`, and `read_hash` returns the hash of a new user's password.
    The app has its policy before it has a host.

    Raises:
        CommandError: The gateway rejected the app, its policy or its host.
        OSError: The host's files cannot be written.
    """
    path = f"/api/v3/apps/{app.name}"
    host = LocalHost.load_all(directory).get(app.name)
    exists = api.request("GET", path).status != 404
    is_guarded = False
    if host is not None and host.token_id in join_token_ids(api):
        host = replace(host, url=str(app.address))
        # A container's restart must not undo a later change of the policy.
        is_guarded = exists and host.policy_option == policy and _is_in_foreground(directory)
    elif host is not None and not exists:
        _warn(
            f"{app.name} was deleted and is not served; undo that with `smartgw rollback "
            f"GENERATION` (see `{shell(t'smartgw history {app.name}')}`), or create it again with "
            f"`{shell(t'smartgw apps create {app.name}')}` (add --policy NAME to keep it private) "
            "and repeat this command while the gateway is running"
        )
        return []
    elif host is not None and _is_in_foreground(directory):
        _warn(
            f"{app.name} is not served, because its join token was deleted; to add it again, "
            "repeat this command while the gateway is running"
        )
        return []
    else:
        body = {"hostnames": app.hostnames, "owner": machine.cluster}
        with ExitStack() as stack:
            if policy and not exists:
                prepared = prepared_policy(api, policy, app.name, read_hash=read_hash)
                body["policy"] = stack.enter_context(prepared)
            response = api.create(path, body)
            if response.status != 412:
                api.result(response)
        if response.status != 412:
            is_guarded = "policy" in body
        elif tenant := api.get(path)["tenant"]:
            _warn(
                f"{app.name} was not connected, because it belongs to tenant {tenant}; choose "
                "another name, or connect it with "
                f"`{shell(t'smartgw invite host --app {app.name}')}`"
            )
            return []
        host = None
    if policy and not is_guarded:
        try:
            attach_policy(api, policy, app.name, read_hash=read_hash)
        except CommandError as error:
            # A container repeats its command at every start, and must still serve its other apps.
            if not _is_in_foreground(directory):
                raise
            _warn(f"--policy was not applied to {app.name}: {error}")
            return []
    host = host or _create_host(api, directory, machine, app)
    replace(host, policy_option=policy or host.policy_option).save(directory)
    return _sites(api.get(path), app, host, machine)


def _sites(record: AppResource, app: AppOption, host: LocalHost, machine: Machine) -> list[Site]:
    """Return a connected app's sites, and warn about requested hostnames that it does not have."""
    served = record["served"]
    access = "\n".join(access_lines(record))
    if missing := [name for name in app.hostnames if name not in served]:
        _warn(
            f"{app.name} was set up earlier, so {', '.join(missing)} was not added; run: "
            f"{shell(t'smartgw apps set {app.name} --hostnames {missing}')}"
        )
    return [
        Site(app=app, host_id=host.id, hostname=name, url=https_url(name, machine), access=access)
        for name in served
        if not name.startswith("*")
    ]


def _create_host(
    api: ApiClient, directory: MachineDirectory, machine: Machine, app: AppOption
) -> LocalHost:
    host_id = f"{app.name[:50]}-{secrets.token_hex(4)}"
    # The enrollment is ephemeral, so that the host of a lost machine cannot delay a key rotation.
    body = {
        "ephemeral": True,
        "role": "app",
        "apps": [app.name],
        "uses": 1,
        "prefix": host_id,
        "local_to": machine.id,
    }
    token = JoinToken.parse(api.post(JOIN_TOKENS_PATH, body)["join"])
    key = keyfile.content_of(secrets.token_bytes(SEED_BYTES))
    directory.deliver(directory.host_key(host_id), key)
    directory.deliver(directory.host_token(host_id), token.secret)
    return LocalHost(
        id=host_id,
        app=app.name,
        url=str(app.address),
        token_id=token.token_id,
        digest=credentials_digest(key.encode(), token.secret.encode()),
    )


def _is_in_foreground(directory: MachineDirectory) -> bool:
    """Return whether this command has become the supervisor, and continues as its child."""
    status = read_status(directory)
    return status is not None and status.pid == os.getppid()


def retry_certificates(api: ApiClient, domain: str, app_ids: Iterable[str]) -> None:
    """Retry the missing certificates under a base domain, and those of some apps.

    People repeat `init` after they have corrected DNS or a firewall.
    """
    # The gateways retry on their own too, so a failed request must not stop `init`.
    with suppress(CommandError):
        for query in (*({"app": app_id} for app_id in app_ids), {"match": domain}):
            listed = api.list_all(_CERTIFICATES, "certificates", {"renew": "true", **query})
            failing = [
                item
                for item in listed["certificates"]
                if item["state"] == "missing" and item["since"]
            ]
            failing.sort(key=lambda item: item["app_id"] is not None)
            for item in failing[:_MAX_RETRIES]:
                api.request(
                    "POST", f"{_CERTIFICATES}/{segment(item['name'])}/renew?retry_only=true"
                )


def watch(
    api: ApiClient, directory: MachineDirectory, sites: Sequence[Site], *, print_urls: bool
) -> None:
    """Print each site's URL once it is served, and report what is missing until then.

    Unless it runs in the foreground, the function returns as soon as the remaining sites
    need action from the operator.
    """
    in_foreground = _is_in_foreground(directory)
    deadline = time.monotonic() + _WAIT_SECONDS
    pending = dict.fromkeys(sites, "")
    while pending:
        for site, reported in list(pending.items()):
            problem: str | None = ""
            with suppress(CommandError):  # the gateway is restarting, or has yet to see the host
                problem = _diagnose(api, site)
            if problem == "" and not reported and time.monotonic() > deadline:
                problem = (
                    f"{site.url} is not served yet; run `{shell(t'smartgw explain {site.url}')}`"
                )
            if problem is None:
                del pending[site]
                if print_urls:
                    print(f"Serving {site.app.name} at {site.url}", flush=True)
            elif problem:
                # Later lines give the time of the next attempt, which keeps changing.
                cause = problem.partition("\n")[0]
                if cause not in pending.values():
                    _warn(problem)
                pending[site] = cause
        needs_operator = all(pending.values())
        if needs_operator and not in_foreground:
            return
        time.sleep(_SLOW_POLL_SECONDS if needs_operator else _POLL_SECONDS)


def _diagnose(api: ApiClient, site: Site) -> str | None:
    """Return what the operator must fix, "" to keep waiting, or None if the site is served."""
    address = site.app.address
    if not _is_listening(address):
        return f"nothing is listening at {address}: start your app"
    names = {site.hostname, f"*.{site.hostname.partition('.')[2]}"}
    listed = api.list_all(_CERTIFICATES, "certificates", {"renew": "true"})["certificates"]
    certificates = [item for item in listed if names.intersection(item["hostnames"])]
    if all(item["state"] in ("missing", "ordering") for item in certificates):
        for item in certificates:
            if item["name"] == site.hostname and item["reason"]:
                return describe_failure(item, time.time())
        return ""
    is_healthy = api.get(f"/api/v3/hosts/{site.host_id}")["state"] == "healthy"
    return None if is_healthy and api.request("GET", "/readyz").status == 200 else ""


def describe_failure(certificate: Mapping[str, Any], now: float) -> str:
    """Return why a certificate is missing, or "" while a new attempt may change the answer."""
    name, reason, planned = certificate["name"], certificate["reason"], certificate["next_order_at"]
    next_attempt = datetime.fromisoformat(planned).timestamp() if planned else 0.0
    if certificate["state"] == "ordering" or next_attempt <= now:
        return ""
    details = "; ".join(filter(None, (reason, certificate["hint"])))
    retry = f"The next attempt is at {format_time(next_attempt)}."
    if command := retry_command(name, reason):
        retry += f" To retry now, run: {command}"
    return f"{name} has no certificate: {details}\n{retry}"


def _is_listening(address: Address) -> bool:
    with suppress(OSError):
        for ip in app_lookup(address.host):
            with suppress(OSError), socket.create_connection((ip, address.port), _CONNECT_SECONDS):
                return True
    return False


def _warn(text: str) -> None:
    print_error("smartgw init", f"warning: {text}")
