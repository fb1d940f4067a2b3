"""`smartgw debug keypairs create`: creates a host or cluster key.

The command explains how to use the key, and never prints the private key.
"""

import argparse
import json
from pathlib import Path

from smartgw.client.errors import CommandError
from smartgw.client.output import print_result
from smartgw.client.parser import JSON, Command, argument, argument_type, check_cluster, check_host
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.enrollment import enrollment_command
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id
from smartgw_hosts.shell import shell

EXAMPLES = """\
The file contains the private key and is readable only by its owner. Keep it secret.

For a host, pass --host, --app and --cluster to print the command that enrolls it. A cluster's
public key goes into the cluster directory: pass only --cluster to print that entry.

examples:
  smartgw debug keypairs create /etc/smartgw/host.seed
  smartgw debug keypairs create shop-1.seed --host shop-1 --cluster eu-1 --app shop --app 'shop-*'
  smartgw debug keypairs create cluster.seed --cluster eu-1
  smartgw debug keypairs create encryption.seed --encryption
  smartgw debug keypairs show shop-1.seed
"""


def run(args: argparse.Namespace) -> int:
    try:
        if args.action == "create":
            keyfile.make_folder(args.path)
        identity = keyfile.load(args.path) if args.action == "show" else keyfile.generate(args.path)
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None
    key = identity.public_key
    command = None
    if args.host and args.apps and args.cluster:
        command = enrollment_command(args.host, key, args.cluster, args.apps)
    result = {
        "file": str(args.path),
        "public_key": key.text,
        "key_id": key.key_id,
        "enrollment_command": command,
    }
    hint = (
        f"To enroll this host, run this on a gateway:\n\n{command}" if command else _hint(args, key)
    )
    text = f"file        {args.path}\npublic key  {key.text}\nkey id      {key.key_id}\n\n{hint}"
    return print_result(args, result, text.removesuffix("\n"))


def _hint(args: argparse.Namespace, key: PublicKey) -> str:
    """Return instructions for using the key, depending on what it is for."""
    options = (("--host ID", args.host), ("--app APP", args.apps), ("--cluster ID", args.cluster))
    if args.encryption:
        name = json.dumps(str(args.path.absolute()), ensure_ascii=False)
        return (
            "Copy the file to every gateway that shares the state, and configure it "
            f"there:\n\n[encryption]\nkey_file = {name}\n"
        )
    if args.host or args.apps:
        missing = " and ".join(option for option, value in options if not value)
        return (
            "To print the host's enrollment command, run `smartgw debug keypairs show` and add "
            f"{missing}.\n"
        )
    if args.cluster is None:
        return shell(
            t"For a host:\n  smartgw hosts enroll ID --app APP --key {args.path}\n"
            t"For a cluster:\n  smartgw debug keypairs show {args.path} --cluster ID\n"
        )
    return (
        f"In the cluster directory (peers.file), in the entry for {args.cluster}:\n\n"
        f'"keys": [{json.dumps(key.text)}]\n\n'
        "In the configuration of each of its gateways:\n\n"
        f"[identity]\nseed_file = {json.dumps(str(args.path.absolute()), ensure_ascii=False)}\n"
    )


_ARGUMENTS = (
    argument("path", metavar="FILE", type=Path, help="private key file"),
    argument("--host", metavar="ID", type=argument_type(check_host), help="host ID"),
    argument(
        "--app",
        metavar="APP",
        action="append",
        dest="apps",
        type=argument_type(check_app_id),
        help="ID or pattern of an app that the host may serve (repeatable)",
    ),
    argument("--cluster", metavar="ID", type=argument_type(check_cluster), help="cluster ID"),
    argument(
        "--encryption",
        action="store_true",
        help="print the settings for using the key to encrypt secrets in the shared state",
    ),
    JSON,
)

COMMAND = Command(
    epilog=EXAMPLES,
    run=run,
    actions={
        "create": Command(
            help="create a key file and print its public key",
            epilog="An existing file is never overwritten. Missing directories are created.",
            arguments=_ARGUMENTS,
        ),
        "show": Command(help="print the public key of an existing key file", arguments=_ARGUMENTS),
    },
)
