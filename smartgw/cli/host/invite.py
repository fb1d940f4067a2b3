"""`smartgw invite`: prints the command with which a gateway or a host joins."""

import argparse
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.wording import pluralize
from smartgw.cli.host.enroll import APPS_OPTION, CLUSTER_OPTION, gateway_cluster, print_notes
from smartgw.cli.host.placement import InstallationClusters
from smartgw.client.client import ApiClient, action, connect, segment
from smartgw.client.durations import expires_option
from smartgw.client.errors import CommandError
from smartgw.client.output import print_error, print_secret
from smartgw.client.parser import Command, Parser, address, argument, argument_type, int_in_range
from smartgw.features.apps.cli.access import (
    POLICY_HELP,
    StorePolicy,
    access_lines,
    check_policy_option,
    prepared_policy,
    user_of,
)
from smartgw.features.hosts.tokens import (
    JOIN_TOKENS_PATH,
    MAX_GATEWAY_TTL,
    MAX_GATEWAY_USES,
    MAX_USES,
    canonical_hostname_pattern,
)
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import CreatedJoinToken

EXAMPLES = """\
Creates a join token, and prints the command to run on the new machine. The token is shown only
once. Use `smartgw tokens` to list and revoke tokens.

The new machine needs curl, and Python 3.15 or newer with venv. Append the app's port or URL to a
host's command. You can also save the command in a file, and pass that with --join-file (hosts) or
--token-file (gateways).

An app is public unless you restrict it. --policy user:anna prompts for a password or reads it from
stdin, and saves it in a new policy with the app's name.

With several clusters, a host joins the cluster that owns its app. If you choose a cluster with
--cluster and the app has no hosts yet, the app is pinned to that cluster. To undo that, use
`smartgw apps move APP --unpin`.

examples:
  smartgw invite host --app shop
  smartgw invite host --app shop --policy user:anna
  smartgw invite host --app wiki --policy staff
  smartgw invite host --docker --app '*'
  smartgw invite host --kubernetes --app '*--prod' --hostname '*.shop.example'
  smartgw invite host --app 'ci-*' --uses 20 --ephemeral
  smartgw invite gateway
  smartgw invite gateway --uses 2 --expires 30m
  smartgw invite upgrade
"""

_FIREWALL_GUIDE: Final = "docs/start/production.md#open-the-firewall"
_INSTRUCTIONS = {
    None: (
        "Run this on the host, with your app's port or URL at the end. For a systemd service, put "
        "sudo in front and add --install."
    ),
    "docker": (
        "Run this on the Docker machine, or as a container (see docs/apps/docker.md), and label "
        "your containers smartgw.app=NAME. For a systemd service, put sudo in front and add "
        "--install."
    ),
    "directory": (
        "Run this on the apps' machine, with a directory at the end, and add a file APP.toml there "
        "for each app (see docs/apps/previews.md). For a systemd service, put sudo in front and "
        "add --install."
    ),
    "kubernetes": (
        "Run this in a DaemonSet with the token in a Secret (see docs/kubernetes/install.md), and "
        "label your Services smartgw.app=NAME."
    ),
}
_CHECKSUM_OPTION: Final = argument(
    "--checksum",
    action="store_const",
    const="checksum_installer",
    dest="form",
    one_of="form",
    help="print the longer command that needs neither DNS nor a certificate",
)
_WINDOWS_OPTION: Final = argument(
    "--windows",
    action="store_const",
    const="windows_installer",
    dest="form",
    one_of="form",
    help="print the command for PowerShell",
)


def _command(args: argparse.Namespace, result: CreatedJoinToken) -> str:
    """Return a new token's command in the requested form."""
    command = result["command"]
    if not (args.form and result["installer"]):
        return command
    # The token in a short command lacks some addresses, which a host without DNS may need.
    arguments = command.removeprefix(result["installer"]).rpartition(" ")[0]
    return f"{result.get(args.form)}{arguments} {result['join']}"


def _dns_hint(result: CreatedJoinToken, command: str) -> str:
    short = result["installer"]
    needs_dns = short and short != result["checksum_installer"] and command.startswith(short)
    return " For a machine without DNS, invite it with --checksum." if needs_dns else ""


def _ports(result: CreatedJoinToken) -> str:
    numbers = [str(port) for port in result["internal_ports"]]
    return f"TCP {'port' if len(numbers) == 1 else 'ports'} {', '.join(numbers)}"


def _print_line(args: argparse.Namespace, result: Any, line: str, notes: Sequence[str]) -> int:
    """Print a command between blank lines, followed by its notes."""
    if sys.stdout.isatty() and not args.json:
        print()
    return print_secret(args, result, line, ["", *filter(None, notes)])


def _invite_gateway(args: argparse.Namespace) -> int:
    body = {"role": "gateway", "uses": args.uses, "ttl_seconds": args.expires.seconds}
    result = connect(args).post(JOIN_TOKENS_PATH, body)
    command = _command(args, result)
    notes = [
        f"Run this as root on the new machine, which joins cluster {result['cluster']} unless you "
        "add --cluster NAME. A machine that was removed returns to its own cluster.",
        f"It admits {pluralize(args.uses, 'machine')} until {result['expires']}."
        + _dns_hint(result, command)
        + f" Joining opens {_ports(result)} on the gateways. Close them to strangers, and allow "
        f"them and the peer port between the gateways. For the rules, see {_FIREWALL_GUIDE}.",
        shell(
            t"Keep it secret: it is as powerful as root on every gateway. To revoke it, run: "
            t"smartgw tokens revoke {result['token_id']}"
        ),
    ]
    return _print_line(args, result, command, notes)


_INVITE_GATEWAY: Final = action(
    "create a join token for a new gateway",
    argument(
        "--uses",
        metavar="N",
        type=int_in_range(1, MAX_GATEWAY_USES),
        default=1,
        help="number of machines that can join with the token (default: 1)",
    ),
    expires_option("1h", f"{MAX_GATEWAY_TTL // 86_400:.0f}d", default="1h"),
    _CHECKSUM_OPTION,
    run=_invite_gateway,
)


def _create(api: ApiClient, args: argparse.Namespace) -> CreatedJoinToken:
    if args.hostnames and not args.agent:
        raise CommandError(
            "--hostname applies to container labels, so it needs --docker, --kubernetes or "
            "--directory; for other hosts, run: smartgw apps set APP --hostnames NAME"
        )
    options = {
        "uses": args.uses,
        "ttl_seconds": args.expires and args.expires.seconds,
        "cluster": args.cluster,
        "prefix": args.prefix,
        "ephemeral": args.ephemeral,
        "hostnames": args.hostnames,
        "urls": args.url,
    }
    create_token = _create_app_token if api.is_tenant() else _create_host_token
    with _policy(api, args) as policy:
        args.policy = options["policy"] = policy
        result = create_token(api, args, {name: value for name, value in options.items() if value})
    if result["local_only"] and not args.url:
        print_error(
            "smartgw",
            "this token works only on the gateway's own machine. For other machines, set "
            "listen.https and hostnames, or listen.peers and tunnels.server_names (see "
            "docs/apps/tunnels.md).",
        )
    return result


def _policy(api: ApiClient, args: argparse.Namespace) -> AbstractContextManager[str | None]:
    """Prepare the token's policy. For `user:NAME`, it has the name of the token's only app."""
    if not (args.policy and user_of(args.policy)):
        return nullcontext(args.policy)
    if len(args.apps) > 1:
        raise CommandError(
            "several apps need a shared policy; create one, and pass its name to --policy: "
            "smartgw policies create POLICY --user NAME"
        )
    response = api.request("GET", f"/api/v3/apps/{segment(args.apps[0])}")
    tenant = response.body["tenant"] if response.status == 200 else None
    return prepared_policy(api, args.policy, args.apps[0], tenant=tenant)


def _token(args: argparse.Namespace) -> int:
    """Create a join token and print the command that uses it."""
    api = connect(args, exact=not args.cluster)
    result = _create(api, args)
    command = _command(args, result)
    if args.agent == "kubernetes":  # a pod's image already has the program
        command = shell(t"smartgw host kubernetes --join {result['join']}")
    elif args.agent:
        program = command.rpartition(" host ")[0]
        command = f"{program} host {args.agent} --join {command.rpartition(' ')[2]}"
    # A container's labels can still attach a policy.
    described = args.apps if args.policy or not args.agent else ()
    access = [" ".join(map(str.strip, access_notes(api, [app]))) for app in described]
    if args.policy and any("*" in app for app in args.apps):
        access.insert(0, f"Policy {args.policy} guards every app of the host.")
    notes = [
        _INSTRUCTIONS[args.agent],
        f"The line is shown only once, and is valid for cluster {result['cluster']} until "
        f"{result['expires']}.{_dns_hint(result, command)}",
        *access,
    ]
    if result["internal_ports"] and not args.agent:
        notes[0] += (
            f" If the host uses NATS (--listen or the SDK), the gateways open {_ports(result)}. "
            "In their firewalls, allow it only from such hosts and from other gateways."
        )
    return _print_line(args, result, command, notes)


def access_notes(api: ApiClient, apps: Sequence[str]) -> Iterator[str]:
    """Say who can reach the apps, because a mistyped private app is a new public one."""
    for app in (app for app in apps if "*" not in app):
        response = api.request("GET", f"/api/v3/apps/{segment(app)}")
        if response.status == 200:
            yield from access_lines(response.body)


def host_token(
    api: ApiClient,
    apps: Sequence[str],
    *,
    cluster: str | None,
    prefix: str | None,
    policy: str | None,
) -> JoinToken:
    """Return the token that `smartgw invite host` would print. Raises CommandError."""
    parser = Parser("smartgw invite")
    parser.loader = lambda: COMMAND
    args = parser.parse_args(["host", *(f"--app={app}" for app in apps)])
    args.cluster = cluster
    args.prefix = prefix
    args.policy = policy
    return JoinToken.parse(_create(api, args)["join"])


def _upgrade(args: argparse.Namespace) -> int:
    result = connect(args).get("/api/v3/installer")
    if result["installer"] is None:
        raise CommandError(
            "this gateway serves no installer (see docs/apps/hosts.md); "
            "run ./install on that machine, in a clone or release of the gateway's version"
        )
    role = "gateway" if args.for_gateway else "host"
    # During an upgrade, the API hostname also leads to gateways that have the old version.
    installer = result.get(args.form or "checksum_installer")
    command = f"{installer} --role {role}"
    note = f"Run this on each {role} in turn, with sudo if the {role} is a systemd service."
    return _print_line(args, result, command, [f"{note} It installs version {result['version']}."])


def _create_host_token(
    api: ApiClient, args: argparse.Namespace, body: Mapping[str, Any]
) -> CreatedJoinToken:
    placement = InstallationClusters.fetch(api)
    cluster = args.cluster or _token_cluster(placement, args)
    defaults = {"ephemeral": True} if args.agent == "kubernetes" else {}
    result = api.post(JOIN_TOKENS_PATH, {**defaults, **body, "apps": args.apps, "cluster": cluster})
    if args.cluster:
        print_notes(placement.pin(cluster, args.apps))
    print_notes(placement.warnings(cluster, args.apps))
    patterns = [app for app in args.apps if "*" in app]
    if patterns and placement.has_owners:
        print_notes(
            [_pattern_note(cluster, patterns, registers=bool(args.agent) or not args.ephemeral)]
        )
    return result


def _create_app_token(
    api: ApiClient, args: argparse.Namespace, body: Mapping[str, Any]
) -> CreatedJoinToken:
    """Create the only kind of token that a tenant may have, which covers a single app."""
    for name in ("hostnames", "prefix", "ephemeral", "url"):
        if getattr(args, name):
            raise CommandError(f"--{name.replace('names', 'name')} requires a platform token")
    if args.agent == "kubernetes":
        raise CommandError("--kubernetes requires a platform token")
    if len(args.apps) > 1 or "*" in args.apps[0]:
        raise CommandError("a tenant's join token covers a single app; pass one --app, without *")
    return api.post(
        "/api/v3/apps/{app_id}/join-tokens", body, app_id=args.apps[0], name=args.apps[0]
    )


def _pattern_note(cluster: str, patterns: Sequence[str], *, registers: bool) -> str:
    """Explain which cluster will own the apps that match a token's wildcards."""
    apps = f"apps that match {', '.join(patterns)}"
    if not registers:
        return (
            f"Ephemeral hosts do not register {apps}. For their writes to reach {cluster}, first "
            f"run: {shell(t'smartgw apps create APP --owner {cluster}')}"
        )
    return (
        f"New {apps} are pinned to cluster {cluster} when their first host joins, unless another "
        "cluster has enrollments for them."
    )


def _token_cluster(placement: InstallationClusters, args: argparse.Namespace) -> str:
    """Return the cluster that owns a new token's apps."""
    cluster = placement.default_cluster(args.apps)
    local = gateway_cluster(placement.api)
    if cluster is None or cluster == local:
        return local
    if args.url:
        raise CommandError(
            f"cluster {cluster} owns the app, so add --cluster to say which cluster --url "
            "belongs to"
        )
    note = (
        f"This token is for {cluster}, which owns the app and receives its writes. For a host in "
        f"{local}, repeat the command with --cluster {local}."
    )
    print_notes([note])
    return cluster


_INVITE_HOST = action(
    "create a join token for an app's host",
    APPS_OPTION,
    argument(
        "--policy",
        metavar="POLICY",
        action=StorePolicy,
        type=argument_type(check_policy_option),
        help=f"guard the host's apps with {POLICY_HELP}",
    ),
    argument(
        "--docker",
        action="store_const",
        const="docker",
        dest="agent",
        one_of="agent",
        help="invite an agent that serves a machine's labeled containers",
    ),
    argument(
        "--kubernetes",
        action="store_const",
        const="kubernetes",
        dest="agent",
        one_of="agent",
        help="invite a DaemonSet of agents (implies --ephemeral)",
    ),
    argument(
        "--directory",
        action="store_const",
        const="directory",
        dest="agent",
        one_of="agent",
        help="invite an agent that serves an app for each file in a directory",
    ),
    argument(
        "--hostname",
        metavar="PATTERN",
        action="append",
        dest="hostnames",
        type=argument_type(canonical_hostname_pattern),
        help="hostname that labels may request, such as '*.shop.example' (repeatable)",
    ),
    argument(
        "--uses",
        metavar="N",
        type=int_in_range(1, MAX_USES),
        help=f"number of hosts that can join (default: 1, or {MAX_USES} with --ephemeral)",
    ),
    expires_option("24h, or 3650d with --ephemeral"),
    argument("--prefix", metavar="TEXT", help="prefix for the IDs of the hosts that join"),
    argument(
        "--ephemeral",
        action="store_true",
        help="for hosts that lose their key on restart: new hosts replace disconnected ones",
    ),
    argument(
        "--url",
        metavar="URL",
        action="append",
        type=argument_type(lambda text: str(address(text))),
        help="gateway URL for hosts to connect to (repeatable; default: all known URLs)",
    ),
    CLUSTER_OPTION,
    _CHECKSUM_OPTION,
    _WINDOWS_OPTION,
    run=_token,
)
COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "host": _INVITE_HOST,
        "gateway": _INVITE_GATEWAY,
        "upgrade": action(
            "print the command that upgrades a host to this gateway's version",
            argument(
                "--gateway",
                action="store_true",
                dest="for_gateway",
                help="print the command for another gateway instead",
            ),
            _WINDOWS_OPTION,
            run=_upgrade,
        ),
    },
)
