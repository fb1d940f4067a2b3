"""The options of `smartgw init`."""

import argparse
from ipaddress import ip_network
from pathlib import Path

from smartgw.base.hostnames import canonical_hostname
from smartgw.client.parser import JSON, Command, argument, argument_type, check_cluster
from smartgw.features.apps.cli.access import POLICY_HELP, StorePolicy, check_policy_option
from smartgw.features.hosts.tokens import canonical_hostname_pattern
from smartgw.machine.cli.options import ACME_OPTIONS, FOREGROUND, MACHINE_OPTIONS
from smartgw.machine.init.apps import AppOption, check_apps
from smartgw_hosts.protocol.ids import check_app_id, check_id
lazy from smartgw.machine.init.run import initialize

EXAMPLES = """\
Checks this machine, creates keys and a configuration, and starts a gateway with its own NATS and
Valkey servers. As root on a machine with systemd, it installs smartgw.service; otherwise it keeps
running in the foreground. Running it again with the same options is harmless.

With --app, it also serves an app that runs on this machine at https://NAME.DOMAIN. Run the command
again to add an app or to change an app's URL. An app is public unless you add --policy. That
option also guards an existing app that has no policy, whose other settings are never changed.

Certificates come from Let's Encrypt by default, and by running this command you accept its terms
of service.

examples:
  smartgw init --domain apps.example.com --app shop=http://127.0.0.1:3000
  smartgw init --domain apps.example.com --app wiki=3000 --policy user:anna
  smartgw init --domain apps.example.com \\
    --app shop,example.com,www.example.com=http://127.0.0.1:3000
  smartgw init --domain apps.example.com --email ops@example.com
  smartgw init --domain apps.example.com --cluster east \\
    --public-address 203.0.113.7
  smartgw init --restore monday.backup --backup-key backup.key
"""


def run(args: argparse.Namespace) -> int:
    if args.domain is None and args.restore is None:
        args.usage_error("give --domain for a new installation, or --restore for a backup")
    if (args.restore is None) != (args.backup_key is None):
        args.usage_error("--restore and --backup-key must be used together")
    if (args.dns_provider is None) != (args.dns_credentials is None):
        args.usage_error("--dns-provider and --dns-credentials must be used together")
    if args.token_store is None and (args.agent_app or args.agent_hostname or args.auto_join):
        args.usage_error("--agent-app, --agent-hostname and --auto-join need --token-store")
    if args.token_store is None and (args.controller_token or args.policy_dir):
        args.usage_error("--controller-token and --policy-dir need --token-store")
    if args.controller_tenant and not args.controller_token:
        args.usage_error("--controller-tenant needs --controller-token")
    if (args.peer_service or args.join_file) and not args.auto_join:
        args.usage_error("--peer-service and --join-file need --auto-join")
    if args.auto_join and args.restore is not None:
        args.usage_error("--auto-join cannot be used with --restore")
    if args.policy and not args.app:
        args.usage_error("--policy needs --app")
    if args.app:
        if args.domain is None:
            args.usage_error("--app needs --domain")
        try:
            check_apps(args.app, args.domain)
        except ValueError as error:
            args.usage_error(f"--app: {error}")
    args.foreground = args.foreground or args.token_store is not None
    return initialize(args)


def _domain(text: str) -> str:
    domain = canonical_hostname(text.removeprefix("*."))
    canonical_hostname(f"api.{domain}")
    return domain


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--domain",
            metavar="DOMAIN",
            type=argument_type(_domain),
            help="base domain; each app is served at APP.DOMAIN",
        ),
        argument(
            "--app",
            metavar="NAME=URL",
            action="append",
            type=argument_type(AppOption.parse),
            help="serve the app at this http:// URL; write NAME,HOSTNAME=URL to also serve it at "
            "a hostname outside the base domain (repeatable)",
        ),
        argument(
            "--policy",
            metavar="POLICY",
            action=StorePolicy,
            type=argument_type(check_policy_option),
            help=f"guard each --app with {POLICY_HELP}",
        ),
        argument(
            "--skip-comparison",
            action="store_true",
            help="switch an --app to a new URL without comparing its answers with the old URL's",
        ),
        argument(
            "--cluster",
            metavar="ID",
            type=argument_type(check_cluster),
            help="name of the first cluster (default: main)",
        ),
        *ACME_OPTIONS,
        argument(
            "--dns-provider",
            metavar="NAME",
            help="get a wildcard certificate through this provider's API, such as cloudflare",
        ),
        argument(
            "--dns-credentials",
            metavar="FILE",
            type=Path,
            help='TOML file with the provider\'s options, such as auth_token = "TOKEN"',
        ),
        argument(
            "--host-network",
            metavar="CIDR",
            action="append",
            type=argument_type(lambda text: str(ip_network(text))),
            help="network to allow direct hosts in, in addition to the private ranges (repeatable)",
        ),
        argument(
            "--set",
            metavar="KEY=VALUE",
            action="append",
            help="a shared setting, as for smartgw config set (repeatable)",
        ),
        argument(
            "--dashboard",
            action="store_true",
            help="serve the dashboard at https://api.DOMAIN, for operators and tenants",
        ),
        argument(
            "--restore",
            metavar="FILE",
            type=Path,
            help="rebuild an installation from a file written by `smartgw backup create`",
        ),
        argument(
            "--backup-key",
            metavar="FILE",
            type=Path,
            help="with --restore: the key file that the first `smartgw init` created",
        ),
        # The container image passes the hidden options. See docs/operations/machines.md.
        argument("--token-store", metavar="DIR", help=argparse.SUPPRESS),
        argument(
            "--agent-app",
            metavar="PATTERN",
            action="append",
            type=argument_type(check_app_id),
            help="in a container: apps that agents may serve (repeatable; default: '*')",
        ),
        argument(
            "--agent-hostname",
            metavar="PATTERN",
            action="append",
            type=argument_type(canonical_hostname_pattern),
            help="in a container: hostnames that agents may request (repeatable)",
        ),
        argument(
            "--policy-dir",
            metavar="DIR",
            type=Path,
            help="in a container: store each NAME.toml in DIR as a policy whenever it changes",
        ),
        argument("--controller-token", action="store_true", help=argparse.SUPPRESS),
        argument(
            "--controller-tenant",
            metavar="TENANT",
            action="append",
            type=argument_type(lambda text: check_id("tenant id", text)),
            help=argparse.SUPPRESS,
        ),
        argument("--auto-join", action="store_true", help=argparse.SUPPRESS),
        argument("--peer-service", metavar="NAME", help=argparse.SUPPRESS),
        argument("--join-file", metavar="FILE", type=Path, help=argparse.SUPPRESS),
        FOREGROUND,
        *MACHINE_OPTIONS,
        JSON,
    ),
    run=run,
)
