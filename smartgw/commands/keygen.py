"""`smartgw keygen`: creates the key of a host or of a cluster, and shows its use (12.4, 1.4).

It never prints the private key.
"""

import argparse
import json
import shlex
from pathlib import Path

from smartgw.cli.errors import CommandError
from smartgw.cli.output import print_result
from smartgw.cli.parser import JSON, Command, argument, check_cluster, check_host, checked
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.enrollment import enrollment_entry
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id

EXAMPLES = """\
The file holds the private key: it stays where it is made, readable by its owner only. The public
key of a host goes into the gateway's enrollment file; with --host, --app and --cluster the entry is
printed ready to paste. In an app, * stands for any characters. The public key of a cluster goes
into the list of clusters; with --cluster alone it is printed as it stands there.

examples:
  smartgw keygen /etc/smartgw/host.seed
  smartgw keygen shop-1.seed --host shop-1 --cluster eu-1 --app shop --app 'shop-*'
  smartgw keygen --show shop-1.seed                  the public key of a file that exists
  smartgw keygen cluster.seed --cluster eu-1         what all gateways of a cluster share
  smartgw keygen vault.seed --vault                  seals secrets in the state that gateways share
"""


def run(args: argparse.Namespace) -> int:
    try:
        if not args.show:
            keyfile.make_folder(args.path)
        identity = keyfile.load(args.path) if args.show else keyfile.generate(args.path)
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None
    key = identity.public_key
    entry = None
    if args.host and args.apps and args.cluster:
        entry = enrollment_entry(args.host, key, args.cluster, args.apps)
    facts = {
        "file": str(args.path),
        "public_key": key.text,
        "key_id": key.key_id,
        "enrollment": entry,
    }
    hint = (
        f"To enroll this host, add to the gateway's enrollment file:\n\n{entry}"
        if entry
        else _hint(args, key)
    )
    text = f"file        {args.path}\npublic key  {key.text}\nkey id      {key.key_id}\n\n{hint}"
    return print_result(args, facts, text.removesuffix("\n"))


def _hint(args: argparse.Namespace, key: PublicKey) -> str:
    """Return instructions for using the key, depending on what it is for."""
    words = (("--host ID", args.host), ("--app APP", args.apps), ("--cluster ID", args.cluster))
    if args.vault:
        name = json.dumps(str(args.path.absolute()), ensure_ascii=False)
        return (
            "Copy the file to every gateway that shares the state, and configure it "
            f"there:\n\n[encryption]\nkey_file = {name}\n"
        )
    if args.host or args.apps:
        missing = " and ".join(option for option, given in words if not given)
        return f"With --show and {missing} as well, the host's enrollment entry is printed.\n"
    if args.cluster is None:
        path = shlex.quote(str(args.path))
        return (
            f"For a host:\n  smartgw enroll ID --app APP --key {path}\n"
            f"For a cluster:\n  smartgw keygen --show {path} --cluster ID\n"
        )
    return (
        f"In the list of clusters, in the entry of {args.cluster}:\n\n"
        f'"keys": [{json.dumps(key.text)}]\n\n'
        "In the configuration of each of its gateways:\n\n"
        f"[identity]\nseed_file = {json.dumps(str(args.path.absolute()), ensure_ascii=False)}\n"
    )


COMMAND = Command(
    help="make the key of a host or of a cluster, and print its public key",
    epilog=EXAMPLES,
    arguments=(
        argument(
            "path",
            metavar="PATH",
            type=Path,
            help="the file, never overwritten; its folder is made",
        ),
        argument("--host", metavar="ID", type=checked(check_host), help="the host's id"),
        argument(
            "--app",
            metavar="APP",
            action="append",
            dest="apps",
            type=checked(check_app_id),
            help="an app id or pattern that the host may serve; may be given again",
        ),
        argument("--cluster", metavar="ID", type=checked(check_cluster), help="the cluster's id"),
        argument(
            "--vault", action="store_true", help="tell where a key goes that seals shared secrets"
        ),
        argument("--show", action="store_true", help="read the file instead of making it"),
        JSON,
    ),
    run=run,
)
