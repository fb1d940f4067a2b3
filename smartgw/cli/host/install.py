"""`smartgw host --install`: sets up a host's service, or deploys a change to it."""

import asyncio
import json
import os
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Final

from smartgw.cli.host import access, judging, token
from smartgw.cli.host.deploy import deploy
from smartgw.cli.host.options import Host
from smartgw.cli.host.service import (
    Role,
    Service,
    describe,
    installed_ids,
    installed_roles,
    is_running,
    program_for_sudo,
)
from smartgw.cli.host.service_files import (
    check_socket_directories,
    engine_settings,
    unit_text,
)
from smartgw.client import systemd
from smartgw.client.errors import CommandError, explain_file_error
from smartgw.client.output import print_error
from smartgw_hosts import keyfile
from smartgw_hosts.deploy.checks import wait_for_app
from smartgw_hosts.joining.client import COMMAND_TIMEOUT, CheckInClient, describe_failure
from smartgw_hosts.joining.messages import CheckInResponse
from smartgw_hosts.shell import shell
from smartgw_hosts.text import trusting
from smartgw_hosts.tunnel.dial import TunnelRefused
from smartgw_hosts.tunnel.pins import KeyNotPinned

_CONNECT_SECONDS: Final = 15.0
_POLL_SECONDS: Final = 0.2


@dataclass(frozen=True, slots=True, kw_only=True)
class _Result:
    """What has become of an installed host.

    Attributes:
        is_app_excused: Whether `app_problem` deserves only a warning.
    """

    enrolled: CheckInResponse
    app_problem: str | None = None
    service_problem: str | None = None
    is_app_excused: bool = False

    @property
    def is_ready(self) -> bool:
        return not (self.app_problem or self.service_problem)

    @property
    def errors(self) -> list[str]:
        app_error = None if self.is_app_excused else self.app_problem
        return [
            text for text in (self.enrolled.app_refusal, app_error, self.service_problem) if text
        ]


def install(host: Host, docker_host: str | None = None) -> int:
    """Enroll the host, then create or update its service.

    Neither a rejected host nor a new address that fails its checks changes anything.

    Args:
        docker_host: For a Docker agent, the URL of the engine.

    Returns:
        The exit status, which is 0 if the host serves. An app's first host need not do so yet.
    """
    try:
        earlier = installed_roles()
        host = _with_service_key(host)
        result = _install(host, docker_host, earlier)
        _report(host, result, earlier)
    except KeyboardInterrupt:
        if host.id not in installed_ids():
            raise CommandError("interrupted before the host was installed") from None
        raise CommandError(
            f"interrupted; the installed host is {describe(host.id)}. Run this command again "
            "to finish, and stop no version of the app until then"
        ) from None
    return 1 if result.errors else 0


def _with_service_key(host: Host) -> Host:
    """Use an installed host's own key file, next to which are the current pins and gateways."""
    key = Service(host.id).key
    with _file_errors():
        if not key.exists():
            return host
        if key.read_bytes() != host.key.read_bytes():
            raise CommandError(
                f"a host named {host.id} is already installed with another key; choose another "
                f"--id, or remove it first: {shell(t'smartgw host --uninstall {host.id}')}"
            )
    return replace(host, key=key)


@contextmanager
def _file_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CommandError(explain_file_error(error, "the service's files")) from None
    except (ValueError, keyfile.KeyFileError) as error:
        raise CommandError(str(error)) from None


def _install(host: Host, docker_host: str | None, earlier: Mapping[str, Role]) -> _Result:
    service, options = Service(host.id), host.options
    systemd.check_code_readable(service.user)
    check_socket_directories(options)
    with _file_errors():
        engine_access = [] if docker_host is None else engine_settings(docker_host)
        enrolled = asyncio.run(_enroll(host))
        is_first = _is_first_host(service, host, enrolled, earlier)
        deploy(service, host, unit_text(service, options, engine_access), enrolled)
    if host.provider is None:
        return _Result(enrolled=enrolled)
    is_app_excused = is_first or options.skip_checks
    if problem := _check_app(host, 0 if is_app_excused else options.deploy_timeout):
        return _Result(enrolled=enrolled, app_problem=problem, is_app_excused=is_app_excused)
    if not _wait_until_serving(service):
        problem = f"the service has not connected yet; see: journalctl -u {service.name}"
        return _Result(enrolled=enrolled, service_problem=problem)
    if enrolled.app_url:
        asyncio.run(access.wait_for_url(host))
    return _Result(enrolled=enrolled)


def _report(host: Host, result: _Result, earlier: Mapping[str, Role]) -> None:
    enrolled, is_new = result.enrolled, host.id not in earlier
    _report_earlier_hosts(host, earlier, is_ready=result.is_ready)
    # The other hosts that are installed here have just been named.
    if enrolled.has_other_hosts and is_new and not _has_neighbors(host, earlier):
        judging.say(f"Added the host {host.id}. It replaces none of the app's other hosts.")
    if result.app_problem and result.is_app_excused:
        print_error("smartgw host", f"warning: {result.app_problem}")
    _report_installed(Service(host.id), host, enrolled, is_ready=result.is_ready, is_new=is_new)
    for problem in result.errors:
        print_error("smartgw host", problem)


def _is_first_host(
    service: Service,
    host: Host,
    enrolled: CheckInResponse,
    earlier: Mapping[str, Role],
) -> bool:
    """Return whether the host replaces nothing, so that it may be installed before its app."""
    if enrolled.has_other_hosts or _has_neighbors(host, earlier):
        return False
    return host.id not in earlier or not _has_served(_show(service))


def _has_neighbors(host: Host, earlier: Mapping[str, Role]) -> bool:
    """Return whether another service on this machine has one of the host's apps."""
    role = Role.of(host.options)
    return any(host_id != host.id and role.shares_apps(other) for host_id, other in earlier.items())


def _check_app(host: Host, timeout: float) -> str | None:
    """Return why the app fails its check after `timeout` seconds, or None if it passes."""
    assert host.provider is not None
    result = asyncio.run(
        wait_for_app(host.provider, timeout, judging.say, http2=host.options.http2)
    )
    if result.warning:
        print_error("smartgw host", f"warning: {result.warning}")
    return f"{result.text}; {result.fix}" if result.fix else None


def _report_installed(
    service: Service,
    host: Host,
    enrolled: CheckInResponse,
    *,
    is_ready: bool,
    is_new: bool,
) -> None:
    if host.options.json:
        result = access.started_json(host, enrolled.app_url, enrolled.app_access)
        print(json.dumps({**result, "unit": service.name, "ready": is_ready}))
        return
    if is_new:
        print(f"Started {service.name}, which also starts at boot.", file=sys.stderr)
        print(f"  User:    {service.user}", file=sys.stderr)
        print(f"  Logs:    journalctl -u {service.name}", file=sys.stderr)
        print(f"  Remove:  sudo {program_for_sudo()} host --uninstall {host.id}", file=sys.stderr)
    _report_access(host, enrolled)
    if enrolled.app_url and is_ready:
        print(enrolled.app_url)
    elif enrolled.app_url:
        print(f"This host is not ready to serve {enrolled.app_url} yet.", file=sys.stderr)


def _report_access(host: Host, enrolled: CheckInResponse) -> None:
    """Say who can reach each app that the gateway has not refused."""
    levels = dict.fromkeys(host.apps[:1], enrolled.app_access)
    if other_apps := host.apps[1:]:
        levels |= asyncio.run(access.access_levels(host, other_apps))
    for app, level in levels.items():
        may_be_refused = enrolled.app_refusal and level == access.UNKNOWN
        if not may_be_refused:
            print(access.describe(app, level, host.options.to), file=sys.stderr)


def _wait_until_serving(service: Service) -> bool:
    """Return whether a service starts to serve its app before it exits or the wait times out."""
    deadline = time.monotonic() + _CONNECT_SECONDS
    with suppress(CommandError):
        while time.monotonic() < deadline:
            properties = _show(service)
            if _has_served(properties):
                return True
            if "ActiveState=active" not in properties:
                return False
            time.sleep(_POLL_SECONDS)
    return False


def _show(service: Service) -> list[str]:
    """Return a service's state as `NAME=VALUE` lines. Raises CommandError."""
    return systemd.run(
        "systemctl", "show", "--property=ActiveState,StatusText", service.name
    ).splitlines()


def _has_served(properties: list[str]) -> bool:
    return f"StatusText={access.STARTED_STATUS}" in properties


async def _enroll(host: Host) -> CheckInResponse:
    """Check in as the service will."""
    assert host.join is not None
    tls = trusting(host.options.gateway_ca) if host.options.gateway_ca else None
    client = CheckInClient(
        host.join, host_id=host.id, key_file=host.key, tls=tls, timeout=COMMAND_TIMEOUT
    )
    nats_user = client.nats_key.public_key if token.listens(host.options) else None
    try:
        return await client.check_in(tuple(host.apps), nats_user)
    except (OSError, TunnelRefused) as error:
        message = describe_failure(error)
        if "SUDO_USER" in os.environ and not isinstance(error, TunnelRefused | KeyNotPinned):
            message += ". Behind a proxy, use: sudo --preserve-env=HTTPS_PROXY,https_proxy"
        raise CommandError(message) from None
    finally:
        client.close()


def _report_earlier_hosts(host: Host, earlier: Mapping[str, Role], *, is_ready: bool) -> None:
    """Say which apps and addresses are no longer public, and which still are."""
    role = Role.of(host.options)
    for host_id, other in earlier.items():
        address = other.target
        dropped = [app for app in other.apps if app not in role.apps]
        if host_id == host.id and dropped:
            former = ", ".join(dropped)
            note = f"no longer serves {former}. To run several hosts, give each its own --id."
        elif host_id == host.id and other.target != role.target:
            note = f"no longer serves {address}."
        elif host_id != host.id and role.shares_apps(other) and is_running(host_id):
            # Not --uninstall, which revokes the host, so that a rollback would need a new token.
            stop = f"To stop it: systemctl disable --now {Service(host_id).name}"
            note = f"still serves {address}. {stop if is_ready else 'Keep it running.'}"
        else:
            continue
        print(f"Host {host_id} {note}", file=sys.stderr)
