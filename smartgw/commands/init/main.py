"""The options of `smartgw init`."""

import argparse
from ipaddress import ip_network
from pathlib import Path

from smartgw.base.hostnames import canonical_hostname
from smartgw.cli.parser import JSON, Command, argument, argument_type, check_cluster
from smartgw.features.installation.cli.options import ACME_OPTIONS, FOREGROUND, MACHINE_OPTIONS

EXAMPLES = """\
Checks this machine, creates keys and a configuration, and starts a gateway with its own NATS and
Valkey servers. As root on a machine with systemd, it installs smartgw.service; otherwise it keeps
running in the foreground. Running it again with the same options is harmless.

Certificates come from Let's Encrypt by default, and by running this command you accept its terms
of service.

examples:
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
    from smartgw.commands.init.run import initialize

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
            help="network with hosts that use no tunnel, besides the private ones (repeatable)",
        ),
        argument(
            "--restore",
            metavar="FILE",
            type=Path,
            help="rebuild an installation from a file written by `smartgw backup`",
        ),
        argument(
            "--backup-key",
            metavar="FILE",
            type=Path,
            help="with --restore: the key file that the first `smartgw init` created",
        ),
        FOREGROUND,
        *MACHINE_OPTIONS,
        JSON,
    ),
    run=run,
)
