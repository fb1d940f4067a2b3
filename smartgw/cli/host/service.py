"""Finds the hosts that are installed as systemd services.

Each host has its own unit, state directory and Unix user, all derived from the host ID.
"""

import json
import shlex
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from hashlib import sha256
from pathlib import Path

from smartgw.cli.host import access, token
from smartgw.cli.host.neighbors import Neighbor, address_tag
from smartgw.cli.host.options import Options
from smartgw.cli.host.unit import TOKEN_FILE_NAME, read_options, read_setting
from smartgw.client import systemd
from smartgw.client.errors import CommandError
from smartgw_hosts import system
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.sidecar.options import AppAddress, read_app_address

SYSTEMD_RUNNING = Path("/run/systemd/system")
UNITS = Path("/etc/systemd/system")
STATE = Path("/var/lib/smartgw-host")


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

    def main_pid(self) -> int:
        """Return the pid of the process that is serving, or 0. Raises CommandError."""
        text = systemd.run("systemctl", "show", "--property=MainPID", self.name)
        return int(read_setting(f"\n{text}", "MainPID") or 0)

    def setting(self, name: str) -> str:
        """Return a setting of the unit, or "" if it is missing. Raises OSError."""
        return read_setting(self.unit.read_text(), name)

    def options(self) -> list[tuple[str, str]]:
        """Return the unit's options as names without dashes, and values. Raises OSError."""
        return read_options(self.unit.read_text())


@dataclass(frozen=True, slots=True, kw_only=True)
class Role:
    """What a host serves. An agent has no `address`.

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
    directory: str | None = None

    @classmethod
    def of(cls, options: Options) -> Role:
        join = options.join
        assert join is not None
        values = dict(options.given)
        apps = {text for name, text in options.given if name == "app"}
        deployments = {
            text.partition("=")[0] for name, text in options.given if name == "deployment"
        }
        return cls(
            cluster=join.cluster,
            prefix=join.prefix,
            urls=list(options.tunnel or join.urls),
            allowed_apps=sorted(join.apps),
            single_use_id=join.token_id if join.single_use else None,
            address=values.get("to"),
            apps=sorted(apps or (join.default_apps if "to" in values else join.apps)),
            deployments=sorted(deployments),
            version=values.get("app-version", ""),
            directory=None if options.directory is None else str(options.directory),
        )

    @property
    def target(self) -> str:
        """What the host serves, for messages."""
        return self.address or self.directory or "Docker"

    def to_json(self) -> str:
        # After a rollback, an earlier release could not read a field that it does not know.
        unused = () if self.directory else ("directory",)
        return json.dumps({name: text for name, text in asdict(self).items() if name not in unused})

    def is_same_host(self, other: Role) -> bool:
        if self.single_use_id and self.single_use_id == other.single_use_id:
            return True
        return (
            self.target == other.target
            and self.cluster == other.cluster
            and self.prefix == other.prefix
            and self.allowed_apps == other.allowed_apps
        )

    def shares_apps(self, other: Role) -> bool:
        # The URLs identify the installation, because its keys may have been rotated.
        return bool(set(self.apps) & set(other.apps) and set(self.urls) & set(other.urls))

    def supersedes(self, other: Role) -> bool:
        return (
            self.shares_apps(other)
            and self.cluster == other.cluster
            and self.prefix == other.prefix
            and (self.address is None) == (other.address is None)
            and self.directory == other.directory
            and self.apps == other.apps
            and self.deployments == other.deployments
            and self.version == other.version
        )


def installed_ids() -> list[str]:
    return sorted(unit.stem.partition("@")[2] for unit in UNITS.glob("smartgw-host@?*.service"))


def installed_roles() -> dict[str, Role]:
    roles = {}
    for service in map(Service, installed_ids()):
        with suppress(OSError, ValueError, TypeError):  # the unit was written by hand
            roles[service.host_id] = Role(**json.loads(service.setting("X-Role")))
    return roles


def installed_at(address: AppAddress, own_id: str | None) -> Iterator[Neighbor]:
    """Yield the other services for an address. A unit does not say who can reach it."""
    for host_id, role in installed_roles().items():
        if host_id == own_id or role.address is None:
            continue
        if address_tag(read_app_address(role.address)) == address_tag(address):
            yield Neighbor(host_id, role.address, dict.fromkeys(role.apps, access.UNKNOWN))


def is_running(host_id: str) -> bool:
    """Return whether systemd reports a host's service as active."""
    try:
        systemd.run("systemctl", "is-active", "--quiet", Service(host_id).name)
    except CommandError:
        return False
    return True


def describe(host_id: str) -> str:
    """Return an installed host's ID, with what it serves."""
    role = installed_roles().get(host_id)
    if role is None:
        return host_id
    return f"{host_id} ({', '.join(role.apps)} at {role.target})"


def describe_deployable() -> list[str]:
    """Describe the installed hosts to which a new address can be deployed."""
    return [describe(host_id) for host_id, role in installed_roles().items() if role.address]


def find_installed(options: Options, *, may_guess: bool = False) -> Service | None:
    """Return the service that an `--install` without a token is for, if there is one.

    Args:
        may_guess: Whether a command that names neither a host nor an app means the only service.

    Raises:
        CommandError: Several services match.
    """
    if not (options.id or options.app or may_guess):
        return None
    roles = installed_roles()
    matches = [host_id for host_id, role in roles.items() if _is_selected(options, host_id, role)]
    if len(matches) > 1:
        raise _choice_required(matches)
    return Service(matches[0]) if matches else None


def _is_selected(options: Options, host_id: str, role: Role) -> bool:
    """Return whether an installed host fits all options that tell hosts apart."""
    if (role.address is None) != bool(options.source) or (role.directory is None) != (
        options.directory is None
    ):
        return False
    if options.id:
        return host_id in (options.id, role.prefix + options.id)
    deployments = sorted({deployment for deployment, _ in options.deployment})
    return (
        set(options.app) <= set(role.apps)
        and options.cluster in (None, role.cluster)
        and dict(options.given).get("app-version", role.version) == role.version
        and deployments in ([], role.deployments)
    )


def saved_token(service: Service) -> JoinToken:
    """Return the token of an installed host. Raises CommandError."""
    role = installed_roles()[service.host_id]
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


def with_identity(options: Options) -> Options:
    """Like `token.with_identity`, but with the ID and key of the service that this one replaces.

    Raises:
        CommandError: It is unclear which service to replace.
    """
    if not options.join:
        message = "--install needs --join with a token from `smartgw invite host`, or a login"
        for host_id in installed_ids():
            message += f"\nTo change {describe(host_id)}, add: --id {host_id}"
        options.usage_error(message)
    join, roles = options.join, installed_roles()
    options = token.with_prefix(options, join)
    if options.id is None and options.key is None:
        role = Role.of(options)
        matches = [host_id for host_id in roles if role.is_same_host(roles[host_id])]
        matches = matches or [host_id for host_id in roles if role.supersedes(roles[host_id])]
        if len(matches) > 1:
            raise _choice_required(matches)
        options = replace(options, id=matches[0] if matches else None)
    is_new = options.id is None and options.key is None
    if options.key is None and options.id in roles:
        options = replace(options, key=Service(options.id).key)
    options = token.with_identity(options, join)
    if is_new and options.id in roles:  # a service has moved away from this address, with its key
        raise _choice_required([options.id])
    return options


def _choice_required(host_ids: Iterable[str]) -> CommandError:
    return CommandError(
        f"this command could replace an installed host: {', '.join(map(describe, host_ids))}; "
        "add --id with the ID of the host to replace, or with a new ID to add a host"
    )


def require_systemd(options: Options) -> None:
    """Fail before anything is created unless a service can be installed or removed."""
    if options.install and options.check:
        options.usage_error("--install cannot be used with --check")
    if not SYSTEMD_RUNNING.is_dir():
        raise CommandError(
            "this machine does not run systemd; run the host without --install under your own "
            "process manager, and pass the token with --join-file"
        )
    if system.user_id() != 0:
        program = program_for_sudo()
        example = "" if program == "smartgw" else f", as in: sudo {program} host ..."
        raise CommandError(
            f"changing a systemd service requires root; run this command with sudo{example}"
        )


def program_for_sudo() -> str:
    """Return how to name this program after `sudo`, which does not search home directories."""
    path = Path(sys.argv[0])
    return shlex.quote(str(path)) if path.match(".local/bin/smartgw") else "smartgw"
