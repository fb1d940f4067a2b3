"""`smartgw host --install` and `--uninstall`: runs a host as a systemd service.

Each host has its own unit, state directory and Unix user, all derived from the host ID.
"""

import argparse
import asyncio
import json
import os
import shlex
import shutil
import ssl
import stat
import sys
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

from smartgw.cli.host import access, deploy, token
from smartgw.cli.host.neighbors import Neighbor, address_tag
from smartgw.cli.host.unit import TOKEN_FILE_NAME, read_options, read_setting
from smartgw.client import systemd
from smartgw.client.errors import CommandError
from smartgw.client.output import print_error
from smartgw_hosts import keyfile, system
from smartgw_hosts.files import make_directory, write_atomic
from smartgw_hosts.joining.client import CheckInClient, describe_failure
from smartgw_hosts.joining.identity import beside
from smartgw_hosts.joining.messages import CheckInResponse
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.sidecar.deploy import check_failure, wait_for_app
from smartgw_hosts.sidecar.options import read_app_address
from smartgw_hosts.tunnel.dial import TunnelRefused
from smartgw_hosts.tunnel.handshake import HandshakeReason
from smartgw_hosts.tunnel.pins import KeyNotPinned

SYSTEMD_RUNNING = Path("/run/systemd/system")
UNITS = Path("/etc/systemd/system")
STATE = Path("/var/lib/smartgw-host")

_REPLACED_OPTIONS: Final = ("join", "join-file", "key", "id", "policy", "deploy-timeout")
_CONNECTION_OPTIONS: Final = (
    "host-header",
    "upstream-key",
    "upstream-ca",
    "header-file",
    "cache-salt",
    "deployment",
    "raw",
    "http2",
)
"""The options for reaching the app that only a restart can change."""
_FILE_OPTIONS: Final = ("upstream-ca", "gateway-ca", "token-file", "header-file")
_RUNS_ELSEWHERE: Final = "it is connected from another machine"
_CONNECT_SECONDS: Final = 15.0
_POLL_SECONDS: Final = 0.2
_SETTINGS: Final = """\
NotifyAccess=main
RestartSec=2
TimeoutStartSec=300
TimeoutStopSec={stop_timeout}
StateDirectory=smartgw-host/{host_id}
StateDirectoryMode=0700
{environment}{mounts}LimitNOFILE=20000
CapabilityBoundingSet={capabilities}
AmbientCapabilities={capabilities}
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
X-Role={role}
"""


@dataclass(frozen=True, slots=True)
class Service:
    """The files of an installed host."""

    host_id: str

    @property
    def name(self) -> str:
        return f"smartgw-host@{self.host_id}.service"

    @property
    def user(self) -> str:
        """The host's own user and group. The ID is hashed because names have at most 32 bytes.

        Hiding directories would not separate hosts that share a user, because they could still
        read each other's files through /proc/PID/root.
        """
        return f"smartgw-host-{sha256(self.host_id.encode()).hexdigest()[:12]}"

    @property
    def unit(self) -> Path:
        return UNITS / self.name

    @property
    def directory(self) -> Path:
        return STATE / self.host_id

    @property
    def key(self) -> Path:
        return self.directory / "host.seed"

    @property
    def token(self) -> Path:
        return self.directory / TOKEN_FILE_NAME

    @property
    def environment(self) -> Path:
        """The proxy settings, which may contain a password. Only root can change this file."""
        return UNITS / f"{self.name}.d" / "proxy.env"

    def setting(self, name: str) -> str:
        """Return a setting of the unit, or "" if it is missing. Raises OSError."""
        return read_setting(self.unit.read_text(), name)

    def options(self) -> list[tuple[str, str]]:
        """Return the unit's options as names without dashes, and values. Raises OSError."""
        return read_options(self.unit.read_text())


@dataclass(frozen=True, slots=True, kw_only=True)
class _Role:
    """What a host serves. A Docker agent has no `address`.

    The role is stored in the unit, which only root can change. If it came from the service's own
    files, a compromised host could pose as the host of another app and receive that app's token.
    """

    cluster: str
    prefix: str
    urls: list[str]
    allowed_apps: list[str]
    single_use_id: str | None
    address: str | None
    apps: list[str]
    deployments: list[str]
    version: str

    @classmethod
    def of(cls, args: argparse.Namespace) -> "_Role":
        join: JoinToken = args.join
        values = dict(args.given)
        apps = {text for name, text in args.given if name == "app"}
        deployments = {text.partition("=")[0] for name, text in args.given if name == "deployment"}
        return cls(
            cluster=join.cluster,
            prefix=join.prefix,
            urls=list(args.tunnel or join.urls),
            allowed_apps=sorted(join.apps),
            single_use_id=join.token_id if join.single_use else None,
            address=values.get("to"),
            apps=sorted(apps or (join.default_apps if "to" in values else join.apps)),
            deployments=sorted(deployments),
            version=values.get("app-version", ""),
        )

    def is_same_host(self, other: "_Role") -> bool:
        if self.single_use_id and self.single_use_id == other.single_use_id:
            return True
        return (
            self.address == other.address
            and self.cluster == other.cluster
            and self.prefix == other.prefix
            and self.allowed_apps == other.allowed_apps
        )

    def shares_apps(self, other: "_Role") -> bool:
        # The URLs identify the installation, because its keys may have been rotated.
        return bool(set(self.apps) & set(other.apps) and set(self.urls) & set(other.urls))

    def supersedes(self, other: "_Role") -> bool:
        return (
            self.shares_apps(other)
            and self.cluster == other.cluster
            and self.prefix == other.prefix
            and (self.address is None) == (other.address is None)
            and self.apps == other.apps
            and self.deployments == other.deployments
            and self.version == other.version
        )


def _installed_ids() -> list[str]:
    return sorted(unit.stem.partition("@")[2] for unit in UNITS.glob("smartgw-host@?*.service"))


def _installed_roles() -> dict[str, _Role]:
    roles = {}
    for service in map(Service, _installed_ids()):
        with suppress(OSError, ValueError, TypeError):  # the unit was written by hand
            roles[service.host_id] = _Role(**json.loads(service.setting("X-Role")))
    return roles


def installed_at(args: argparse.Namespace) -> Iterator[Neighbor]:
    """Yield the other services for this host's address. A unit does not say who can reach it."""
    for host_id, role in _installed_roles().items():
        if host_id == args.id or role.address is None:
            continue
        if address_tag(read_app_address(role.address)) == address_tag(args.to):
            yield Neighbor(host_id, role.address, dict.fromkeys(role.apps, access.UNKNOWN))


def is_running(host_id: str) -> bool:
    """Return whether systemd reports a host's service as active."""
    try:
        systemd.run("systemctl", "is-active", "--quiet", Service(host_id).name)
    except CommandError:
        return False
    return True


def _describe(host_id: str) -> str:
    """Return an installed host's ID, with what it serves."""
    role = _installed_roles().get(host_id)
    if role is None:
        return host_id
    return f"{host_id} ({', '.join(role.apps)} at {role.address or 'Docker'})"


def describe_deployable() -> list[str]:
    """Describe the installed hosts to which a new address can be deployed."""
    return [_describe(host_id) for host_id, role in _installed_roles().items() if role.address]


def find_installed(args: argparse.Namespace, *, may_guess: bool = False) -> Service | None:
    """Return the service that an `--install` without a token is for, if there is one.

    Args:
        may_guess: Whether a command that names neither a host nor an app means the only service.

    Raises:
        CommandError: Several services match.
    """
    if not (args.id or args.app or may_guess):
        return None
    roles = _installed_roles()
    matches = [host_id for host_id, role in roles.items() if _is_selected(args, host_id, role)]
    if len(matches) > 1:
        raise _choice_required(matches)
    return Service(matches[0]) if matches else None


def _is_selected(args: argparse.Namespace, host_id: str, role: _Role) -> bool:
    """Return whether an installed host fits all options that tell hosts apart."""
    if (role.address is None) != bool(args.source):
        return False
    if args.id:
        return host_id in (args.id, role.prefix + args.id)
    deployments = sorted({deployment for deployment, _ in args.deployment or ()})
    return (
        set(args.app or ()) <= set(role.apps)
        and args.cluster in (None, role.cluster)
        and dict(args.given).get("app-version", role.version) == role.version
        and deployments in ([], role.deployments)
    )


def saved_token(service: Service) -> JoinToken:
    """Return the token of an installed host. Raises CommandError."""
    role = _installed_roles()[service.host_id]
    with suppress(OSError, ValueError):
        saved = JoinToken.parse(service.token.read_text())
        # The service can change this file, and must not be able to pose as another app's host.
        claims = (saved.cluster, saved.prefix, list(saved.urls), sorted(saved.apps))
        if claims == (role.cluster, role.prefix, role.urls, role.allowed_apps):
            return saved
    raise CommandError(
        f"{service.token} is missing or has been changed; add --join with a token from "
        "`smartgw invite host`"
    )


def fill_options(args: argparse.Namespace) -> None:
    """Like `token.fill_options`, but with the ID and key of the service that this one replaces.

    Raises:
        CommandError: It is unclear which service to replace.
    """
    if not args.join:
        message = "--install needs --join with a token from `smartgw invite host`, or a login"
        for host_id in _installed_ids():
            message += f"\nTo change {_describe(host_id)}, add: --id {host_id}"
        args.usage_error(message)
    roles = _installed_roles()
    if args.id is None and args.key is None:
        role = _Role.of(args)
        matches = [host_id for host_id in roles if role.is_same_host(roles[host_id])]
        matches = matches or [host_id for host_id in roles if role.supersedes(roles[host_id])]
        if len(matches) > 1:
            raise _choice_required(matches)
        args.id = matches[0] if matches else None
    is_new = args.id is None and args.key is None
    if args.key is None and args.id in roles:
        args.key = Service(args.id).key
    token.fill_options(args)
    if is_new and args.id in roles:  # a service has moved away from this address, with its key
        raise _choice_required([args.id])


def _choice_required(host_ids: Iterable[str]) -> CommandError:
    return CommandError(
        f"this command could replace an installed host: {', '.join(map(_describe, host_ids))}; "
        "add --id with the ID of the host to replace, or with a new ID to add a host"
    )


def _report_earlier_hosts(
    args: argparse.Namespace, earlier: Mapping[str, _Role], *, is_ready: bool
) -> None:
    """Say which apps and addresses are no longer public, and which still are."""
    role = _Role.of(args)
    for host_id, other in earlier.items():
        address = other.address or "Docker"
        dropped = [app for app in other.apps if app not in role.apps]
        if host_id == args.id and dropped:
            former = ", ".join(dropped)
            note = f"no longer serves {former}. To run several hosts, give each its own --id."
        elif host_id == args.id and other.address != role.address:
            note = f"no longer serves {address}."
        elif host_id != args.id and role.shares_apps(other) and is_running(host_id):
            # Not --uninstall, which revokes the host, so that a rollback would need a new token.
            stop = f"To stop it: systemctl disable --now {Service(host_id).name}"
            note = f"still serves {address}. {stop if is_ready else 'Keep it running.'}"
        else:
            continue
        print(f"Host {host_id} {note}", file=sys.stderr)


def require_systemd(args: argparse.Namespace) -> None:
    """Fail before anything is created unless a service can be installed or removed."""
    if args.install and args.check:
        args.usage_error("--install cannot be used with --check")
    if not SYSTEMD_RUNNING.is_dir():
        raise CommandError(
            "this machine does not run systemd; run the host without --install under your own "
            "process manager, and pass the token with --join-file"
        )
    if system.user_id() != 0:
        program = _program_for_sudo()
        example = "" if program == "smartgw" else f", as in: sudo {program} host ..."
        raise CommandError(
            f"changing a systemd service requires root; run this command with sudo{example}"
        )


def _program_for_sudo() -> str:
    """Return how to name this program after `sudo`, which does not search home directories."""
    path = Path(sys.argv[0])
    return shlex.quote(str(path)) if path.match(".local/bin/smartgw") else "smartgw"


def install(args: argparse.Namespace, docker_host: str | None = None) -> int:
    """Enroll the host, then create or update its service.

    Neither a rejected host nor a new address that fails its checks changes anything.

    Args:
        docker_host: For a Docker agent, the URL of the engine.

    Returns:
        The exit status, which is 0 if the host serves. An app's first host need not do so yet.
    """
    try:
        return _install(args, docker_host)
    except KeyboardInterrupt:
        if args.id not in _installed_ids():
            raise CommandError("interrupted before the host was installed") from None
        raise CommandError(
            f"interrupted; the installed host is {_describe(args.id)}. Run this command again "
            "to finish, and stop no version of the app until then"
        ) from None


def _install(args: argparse.Namespace, docker_host: str | None) -> int:
    service = Service(args.id)
    systemd.check_code_readable(service.user)
    _check_socket_directories(args)
    earlier = _installed_roles()
    try:
        if service.key.exists():
            if service.key.read_bytes() != args.key.read_bytes():
                raise CommandError(
                    f"a host named {args.id} is already installed with another key; choose another "
                    f"--id, or remove it first: smartgw host --uninstall {args.id}"
                )
            args.key = service.key  # the service knows the cluster's current keys and gateways
        engine_access = [] if docker_host is None else _engine_access(docker_host)
        enrolled = asyncio.run(_enroll(args))
        is_first = _is_first_host(service, args, enrolled, earlier)
        update = _Update(service, args, _unit_text(service, args, engine_access))
        update.apply(earlier.get(args.id))
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}") from None
    except (ValueError, keyfile.KeyFileError) as error:
        raise CommandError(str(error)) from None
    app_problem = service_problem = None
    if args.provider is not None:
        may_wait = not (is_first or args.skip_checks)
        app_problem = _check_app(args, args.deploy_timeout if may_wait else 0)
        if app_problem is None and not _wait_until_serving(service):
            service_problem = (
                f"the service has not connected yet; see: journalctl -u {service.name}"
            )
    is_ready = not (app_problem or service_problem)
    if is_ready and enrolled.app_url and args.provider is not None:
        asyncio.run(access.wait_for_url(args))
    _report_earlier_hosts(args, earlier, is_ready=is_ready)
    # The other hosts that are installed here have just been named.
    if enrolled.has_other_hosts and args.id not in earlier and not _has_neighbors(args, earlier):
        deploy.say(f"Added the host {args.id}. It replaces none of the app's other hosts.")
    is_app_excused = is_first or args.skip_checks
    if app_problem and is_app_excused:
        print_error("smartgw host", f"warning: {app_problem}")
    problems = (enrolled.app_refusal, None if is_app_excused else app_problem, service_problem)
    errors = [problem for problem in problems if problem]
    _report_installed(service, args, enrolled, is_ready=is_ready, is_new=args.id not in earlier)
    for problem in errors:
        print_error("smartgw host", problem)
    return 1 if errors else 0


def _is_first_host(
    service: Service,
    args: argparse.Namespace,
    enrolled: CheckInResponse,
    earlier: Mapping[str, _Role],
) -> bool:
    """Return whether the host replaces nothing, so that it may be installed before its app."""
    if enrolled.has_other_hosts or _has_neighbors(args, earlier):
        return False
    return args.id not in earlier or not _has_served(_show(service))


def _has_neighbors(args: argparse.Namespace, earlier: Mapping[str, _Role]) -> bool:
    """Return whether another service on this machine has one of the host's apps."""
    role = _Role.of(args)
    return any(host_id != args.id and role.shares_apps(other) for host_id, other in earlier.items())


def _check_app(args: argparse.Namespace, timeout: float) -> str | None:
    """Return why the app fails its check after `timeout` seconds, or None if it passes."""
    result = asyncio.run(wait_for_app(args.provider, timeout, deploy.say, http2=args.http2))
    if result.warning:
        print_error("smartgw host", f"warning: {result.warning}")
    return f"{result.text}; {result.fix}" if result.fix else None


class _Update:
    """Brings a service in line with the text of a new unit."""

    def __init__(self, service: Service, args: argparse.Namespace, unit: str) -> None:
        self._service = service
        self._args = args
        self._unit = unit
        self._previous = service.unit.read_text() if service.unit.exists() else ""
        self._have_files_changed = False

    def apply(self, earlier: _Role | None) -> None:
        """Switch the running service if possible, and restart it if anything else has changed.

        Raises:
            CommandError: The app's new address fails its checks.
            OSError: A file cannot be written.
        """
        service, args = self._service, self._args
        changes_app = earlier is not None and self._changes(
            deploy.LIVE_OPTIONS + _CONNECTION_OPTIONS
        )
        # Even with the same unit, because the service may still have an address from before.
        if self._can_switch(earlier) and deploy.switch_running(
            args, service.directory, service.unit, self._write
        ):
            has_unit_changed = _fixed_part(self._previous) != _fixed_part(self._unit)
        else:
            if changes_app and not args.skip_checks:
                self._require_working_app()
            self._write()
            has_unit_changed = self._previous != self._unit
        must_restart = has_unit_changed or self._have_files_changed
        if must_restart and earlier is not None:
            deploy.say(f"Restarting {service.name} with the new options.")
        systemd.run("systemctl", "enable", service.name)
        systemd.run("systemctl", "restart" if must_restart else "start", service.name)

    def _changes(self, names: Collection[str]) -> bool:
        before, after = (
            [option for option in sorted(read_options(unit)) if option[0] in names]
            for unit in (self._previous, self._unit)
        )
        return before != after

    def _can_switch(self, earlier: _Role | None) -> bool:
        # Otherwise the new address would be published under the earlier apps for a moment.
        has_same_apps = earlier is not None and earlier.apps == _Role.of(self._args).apps
        mounts = [line for line in self._unit.splitlines() if line.startswith("BindReadOnlyPaths=")]
        sees_same_files = set(mounts) <= set(self._previous.splitlines())
        connects_alike = deploy.can_switch(self._args) and not self._changes(_CONNECTION_OPTIONS)
        return has_same_apps and sees_same_files and connects_alike

    def _require_working_app(self) -> None:
        args = self._args
        timeout = args.deploy_timeout
        result = asyncio.run(wait_for_app(args.provider, timeout, deploy.say, http2=args.http2))
        if result.fix:
            raise CommandError(f"{check_failure(result, timeout)}. Nothing has changed")

    def _write(self) -> None:
        self._have_files_changed = _write_files(self._service, self._args)
        _update(self._service.unit, self._unit, mode=0o644)
        systemd.run("systemctl", "daemon-reload")


def _fixed_part(unit: str) -> list[object]:
    """Return what a running service cannot change of its unit."""
    lines = [line for line in unit.splitlines() if not line.startswith(("ExecStart=", "X-Role="))]
    # The apps are compared in the role, because the token may name them instead of an option.
    ignored = (*deploy.LIVE_OPTIONS, "app")
    options = [option for option in read_options(unit) if option[0] not in ignored]
    program = read_setting(unit, "ExecStart").partition(" --")[0]
    return [lines, program, sorted(options)]


def _report_installed(
    service: Service,
    args: argparse.Namespace,
    enrolled: CheckInResponse,
    *,
    is_ready: bool,
    is_new: bool,
) -> None:
    if args.json:
        result = access.started_json(args, enrolled.app_url, enrolled.app_access)
        print(json.dumps({**result, "unit": service.name, "ready": is_ready}))
        return
    if is_new:
        print(f"Started {service.name}, which also starts at boot.", file=sys.stderr)
        print(f"  User:    {service.user}", file=sys.stderr)
        print(f"  Logs:    journalctl -u {service.name}", file=sys.stderr)
        print(f"  Remove:  sudo {_program_for_sudo()} host --uninstall {args.id}", file=sys.stderr)
    _report_access(args, enrolled)
    if enrolled.app_url and is_ready:
        print(enrolled.app_url)
    elif enrolled.app_url:
        print(f"This host is not ready to serve {enrolled.app_url} yet.", file=sys.stderr)


def _report_access(args: argparse.Namespace, enrolled: CheckInResponse) -> None:
    """Say who can reach each app that the gateway has not refused."""
    levels = dict.fromkeys(args.app[:1], enrolled.app_access)
    if other_apps := args.app[1:]:
        levels |= asyncio.run(access.access_levels(args, other_apps))
    for app, level in levels.items():
        may_be_refused = enrolled.app_refusal and level == access.UNKNOWN
        if not may_be_refused:
            print(access.describe(app, level, args.to), file=sys.stderr)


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


def uninstall(host_id: str) -> int:
    """Stop a host's service, revoke the host and delete its files.

    The user stays, because a later account with the same ID would inherit its file permissions.
    """
    service = Service(host_id)
    if not service.unit.exists():
        installed = ", ".join(map(_describe, _installed_ids()))
        print(f"Host {host_id} is not installed. Installed hosts: {installed or 'none'}")
        return 0
    failure = _remove(service)
    if failure is None:
        print(f"Removed {service.name} and revoked the host. To add it again, use a new token.")
    elif failure == _RUNS_ELSEWHERE:
        print(f"Removed {service.name}. The host stays enrolled, because {failure}.")
    else:
        print(f"Removed {service.name}.")
        fix = f"Run on a gateway: smartgw hosts revoke {host_id}"
        print_error("smartgw host", f"warning: the host is still enrolled ({failure}). {fix}")
    return 0


def remove_replaced(host_id: str | None, revoked: JoinToken | None) -> None:
    """Uninstall the services that have a rejoining host's ID or its earlier token."""
    for installed, role in _installed_roles().items():
        if installed == host_id or (revoked and role.single_use_id == revoked.token_id):
            _remove(Service(installed))
            print(f"Removed the earlier service of host {installed}.", file=sys.stderr)


def _remove(service: Service) -> str | None:
    """Stop, revoke and delete a service. Return the reason if its host is still enrolled."""
    systemd.run("systemctl", "disable", "--now", service.name)
    failure = _revoke(service)
    for directory in (service.directory, service.environment.parent):
        shutil.rmtree(directory, ignore_errors=True)
    service.unit.unlink()  # last, so that an interrupted removal can be repeated
    systemd.run("systemctl", "daemon-reload")
    return failure


def _revoke(service: Service) -> str | None:
    """Have a gateway revoke an installed host. Return the reason if that fails."""
    try:
        if service.environment.exists():  # the gateways may be reachable only through its proxy
            for line in service.environment.read_text(encoding="utf-8").splitlines():
                name, _, value = line.partition("=")
                os.environ.setdefault(name, json.loads(value))
        ca_file = dict(service.options()).get("gateway-ca")
        client = CheckInClient(
            JoinToken.parse(service.token.read_text()),
            host_id=service.host_id,
            key_file=service.key,
            tls=ssl.create_default_context(cafile=ca_file) if ca_file else None,
        )
        asyncio.run(client.leave())
    except TunnelRefused as error:
        if error.reason == HandshakeReason.DUPLICATE_HOST:
            return _RUNS_ELSEWHERE
        return None if error.reason == HandshakeReason.NOT_ENROLLED else str(error)
    except (OSError, ValueError, keyfile.KeyFileError) as error:
        return str(error)
    return None


async def _enroll(args: argparse.Namespace) -> CheckInResponse:
    """Check in as the service will."""
    tls = ssl.create_default_context(cafile=args.gateway_ca) if args.gateway_ca else None
    client = CheckInClient(args.join, host_id=args.id, key_file=args.key, tls=tls)
    nats_user = client.nats_key.public_key if token.listens(args) else None
    try:
        return await client.check_in(tuple(args.app), nats_user)
    except (OSError, TunnelRefused) as error:
        message = describe_failure(error)
        if "SUDO_USER" in os.environ and not isinstance(error, TunnelRefused | KeyNotPinned):
            message += ". Behind a proxy, use: sudo --preserve-env=HTTPS_PROXY,https_proxy"
        raise CommandError(message) from None
    finally:
        client.close()


def _engine_access(url: str) -> list[str]:
    """Return the unit's lines that let the service's user reach a Docker or Podman engine.

    Raises:
        OSError: The engine's socket does not exist.
        CommandError: Only the socket's owner may use it.
    """
    setting = f"DOCKER_HOST={url.replace('http://', 'tcp://', 1)}"
    lines = [f"Environment={systemd.quote(setting)}"]
    if not url.startswith("unix://"):
        return lines
    path = Path(url.removeprefix("unix://"))
    status = path.stat()
    # Membership in root's group would open far more than this socket.
    if systemd.is_hidden(path.resolve()) or not (status.st_gid and status.st_mode & stat.S_IWGRP):
        raise CommandError(
            f"the service's own user could not use {path}; use a system-wide socket that belongs "
            "to a group such as docker, or run the agent as a container (see docs/guides/docker.md)"
        )
    return [*lines, f"SupplementaryGroups={status.st_gid}"]


def _write_files(service: Service, args: argparse.Namespace) -> bool:
    """Write the state directory and the proxy settings. Return whether that needs a restart."""
    make_directory(STATE, mode=0o755)
    STATE.chmod(0o755)
    make_directory(service.directory)
    if args.key != service.key:
        for suffix in ("pins", "gateways", "boot"):
            if beside(args.key, suffix).exists():
                write_atomic(beside(service.key, suffix), beside(args.key, suffix).read_text())
        write_atomic(service.key, args.key.read_text())
    changed = _update(service.token, f"{args.join.encode()}\n")
    # systemd changes the owner of the files only if the directory has the wrong owner.
    owner = service.directory.stat()
    for path in service.directory.iterdir():
        system.copy_owner(owner, path)
    if proxy := _proxy_settings():
        make_directory(service.environment.parent, mode=0o755)
        changed |= _update(service.environment, proxy)
    return changed


def _proxy_settings() -> str:
    return "".join(
        f"{name}={json.dumps(value, ensure_ascii=False)}\n"
        for name, value in sorted(os.environ.items())
        if name.upper() in ("HTTPS_PROXY", "NO_PROXY")
    )


def _unit_text(service: Service, args: argparse.Namespace, engine_access: list[str]) -> str:
    """Create the service's user, and return the unit for these options."""
    systemd.ensure_user(service.user, home=service.directory)
    readable = _readable_paths(args, service.user)
    mounts = systemd.read_only_mounts((*systemd.code_directories(), *readable))
    has_environment = bool(_proxy_settings()) or service.environment.exists()
    privileged_port = args.listen is not None and args.listen.port < 1024
    command = [
        sys.executable,
        "-P",
        "-m",
        "smartgw",
        "host",
        *([args.source] if args.source else []),
        f"--id={service.host_id}",
        f"--key={service.key}",
        f"--join-file={service.token}",
        *(f"--{name}={text}" for name, text in _absolute(args.given)),
        *(f"--{name}" for name in ("raw", "http2", "insecure") if getattr(args, name)),
    ]
    settings = _SETTINGS.format(
        host_id=service.host_id,
        role=json.dumps(asdict(_Role.of(args))),
        stop_timeout=int(args.shutdown_timeout) + 10,
        mounts="".join(f"{line}\n" for line in (*engine_access, *mounts)),
        environment=f"EnvironmentFile={service.environment}\n" if has_environment else "",
        capabilities="CAP_NET_BIND_SERVICE" if privileged_port else "",
    )
    return systemd.unit_file(
        comment="Written by `smartgw host --install`. To remove it: "
        f"smartgw host --uninstall {service.host_id}",
        description=f"Smart Gateway host {service.host_id}",
        command=command,
        user=service.user,
        settings=settings,
    )


def _absolute(given: Iterable[tuple[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield the options for the unit's command line, which runs in another directory."""
    for name, text in given:
        if name in _FILE_OPTIONS:
            path = _path_of(name, text)
            yield name, text.removesuffix(path) + os.path.abspath(path)
        elif name not in _REPLACED_OPTIONS:
            yield name, text


def _path_of(name: str, text: str) -> str:
    return text.partition("=")[2] if name == "header-file" else text


def _readable_paths(args: argparse.Namespace, user: str) -> list[Path]:
    """Return the paths that the options name. Raises CommandError for an unreadable file."""
    options = _absolute(args.given)
    files = [Path(_path_of(name, text)) for name, text in options if name in _FILE_OPTIONS]
    for path in files:
        if not _may_access(user, path, stat.S_IROTH):
            raise CommandError(
                f"the service cannot read {path}; run: chgrp {user} {path} && chmod g+r {path}"
            )
        for parent in () if systemd.is_hidden(path) else path.parents:
            if not _may_access(user, parent, stat.S_IXOTH):
                raise CommandError(f"the user {user} cannot enter {parent}; move {path} elsewhere")
    return [*files, *_socket_directories(args)]


def _socket_directories(args: argparse.Namespace) -> list[Path]:
    """Return directories instead of sockets, because the app creates a new socket at each start."""
    return [Path(args.to.socket).parent] if args.to and args.to.socket else []


def _check_socket_directories(args: argparse.Namespace) -> None:
    for path in _socket_directories(args):
        if systemd.is_hidden(path) and not path.is_dir():
            raise CommandError(
                f"the directory {path} does not exist, so the service cannot be given access to "
                "it; start the app or create the directory, and run this command again"
            )


def _may_access(name: str, path: Path, permission: int) -> bool:
    """Return whether the named user has a permission, given as its bit for other users."""
    status = path.stat()
    with suppress(KeyError):
        user_id, group_ids = system.find_user(name)
        if status.st_uid == user_id:
            permission <<= 6
        elif status.st_gid in group_ids:
            permission <<= 3
    return bool(status.st_mode & permission)


def _update(path: Path, text: str, *, mode: int = 0o600) -> bool:
    """Write a file unless it has this content. Return whether it was written."""
    if path.exists() and path.read_text() == text:
        return False
    write_atomic(path, text, mode=mode)
    return True
