"""`smartgw enroll`: enrolls and removes hosts (contract 12.4, 1.4)."""

import argparse
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from smartgw.cli.client import GATEWAY, WHERE, ApiClient, ApiEndpoint, ask, connect
from smartgw.cli.errors import CommandError
from smartgw.cli.output import abbreviate, complain, listing, print_result
from smartgw.cli.parser import (
    Command,
    address,
    argument,
    between,
    check_cluster,
    check_host,
    checked,
)
from smartgw.cli.suggest import did_you_mean
from smartgw.commands.host import join
from smartgw.features.hosts.tokens import MAX_USES, SECRET_BYTES, JoinString, digest_of, token_text
from smartgw_hosts.keyfile import KeyFileError, load
from smartgw_hosts.ownership.clusters import PATH as CLUSTERS
from smartgw_hosts.protocol.identity import PublicKey

NEW = "\0"
"""The value of `--token` without a value, which no token has."""
TOKEN_SECONDS = 86_400
MAX_OWNERS_ASKED = 10


EXAMPLES = f"""\
Without HOST, this lists enrollments, tokens and the hosts that joined with them. Entries of
enrollment files are trusted too, but are not listed.
Changes apply within two seconds. A host that is removed loses its traffic and its connections.

{WHERE}
examples:
  smartgw keygen shop-1.seed                         on the host; prints the public key
  smartgw enroll shop-1 --key ed25519:... --app shop --app 'shop-*'
  smartgw enroll
  smartgw enroll shop-1 --remove
  smartgw enroll --token --app shop          prints a command that is a whole host elsewhere
  smartgw enroll join-4f1c9a0b2d3e --token --remove
"""


def run(args: argparse.Namespace) -> int:
    if args.token == NEW:
        args.token = None
        return _token(args)
    if args.host is None and (args.key or args.apps or args.remove or args.expires):
        args.usage_error("name the HOST")
    if args.host is not None and not args.remove and not (args.key and args.apps):
        args.usage_error("a host is enrolled with --key and --app; --remove ends it")
    api = connect(args, exact=args.host is not None and not args.cluster)
    if args.host is None:
        wanted = {"cluster": args.cluster} if args.cluster else None
        found = api.list_all("/api/v3/enrollments", "enrollments", wanted)
        tokens = api.list_all("/api/v3/enrollment-tokens", "tokens")["tokens"]
        found["tokens"] = [token for token in tokens if args.cluster in (None, token["cluster"])]
        print_result(args, found, _tables(found["enrollments"], found["tokens"]))
        return api.report_absent("enroll")
    cluster = args.cluster or _own_cluster(api)
    path = f"/api/v3/enrollments/{cluster}/{args.host}"
    if args.remove:
        api.delete(path, name=args.host)
        said = {"removed": args.host, "cluster": cluster}
        text = f"host {args.host} of {cluster} is no longer enrolled"
    else:
        wanted = {"key": _public(args.key), "apps": args.apps, "expires": args.expires}
        said = api.put(path, wanted)
        text = f"host {args.host} of {cluster} may serve {', '.join(said['apps'])}"
        _doubt(api.responder, cluster, said["apps"])
    return print_result(args, said, [text])


def _token(args: argparse.Namespace) -> int:
    """Make a token and print its join string, or take a token back."""
    api = connect(args, exact=not args.cluster)
    cluster = args.cluster or _own_cluster(api)
    path = f"/api/v3/enrollment-tokens/{cluster}/"
    if args.remove:
        if args.host is None:
            args.usage_error("name the token to take back: smartgw enroll ID --token --remove")
        api.delete(path + args.host)
        text = f"token {args.host} of {cluster} is revoked, along with the hosts that it enrolled"
        return print_result(args, {"removed": args.host, "cluster": cluster}, [text])
    if args.host is not None or args.key or not args.apps:
        args.usage_error("a token is made with --token --app APP; its hosts name themselves")
    token_id, secret = f"join-{secrets.token_hex(6)}", secrets.token_bytes(SECRET_BYTES)
    text = token_text(token_id, secret)
    tomorrow = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + TOKEN_SECONDS))
    wanted = {
        "digest": digest_of(text.partition(".")[2]),
        "apps": args.apps,
        "uses": args.uses or 1,
        "expires": args.expires or tomorrow,
        "prefix": args.prefix or "",
        "ephemeral": args.ephemeral,
    }
    said = api.put(path + token_id, wanted)
    gateway = api.responder
    url = args.url or said["url"]
    if url is None:
        ask(gateway, "DELETE", path + token_id)
        raise CommandError(
            f'{gateway.address} does not know how hosts reach cluster "{cluster}". Run this '
            "command against a gateway of that cluster with --endpoint, or pass that gateway's "
            "public HTTPS address with --url."
        )
    if not args.url and is_local_only(url):
        complain(
            "smartgw enroll",
            f"this join string points to {url}, so it works only on the gateway's own machine. "
            "For other machines, set listen.https and hostnames, or listen.links and "
            "tunnels.names (see docs/tunnels.md).",
        )
    _doubt(gateway, cluster, args.apps)
    join.register_in_demo(args.dir, gateway, args.apps)
    pin = None if said["pin"] is None else PublicKey.parse(said["pin"])
    joining = JoinString(
        url=url,
        pin=pin,
        token=text,
        apps=tuple(args.apps),
        prefix=args.prefix or "",
        cluster=cluster,
        other_pins=tuple(map(PublicKey.parse, said.get("other_pins", ()))),
    )
    lines = [
        # Break the line explicitly. Automatic wrapping would split the command when it is pasted.
        "smartgw host --to http://127.0.0.1:3000 \\",
        f"--join={joining.encode()}",
        "",
        "Run this on the host, with the address of its app. It is shown only once.",
        f"It expires at {said['expires']}.",
    ]
    return print_result(args, {**said, "join": joining.encode()}, lines)


def is_local_only(url: str) -> bool:
    """Return whether a gateway's tunnel URL lacks TLS or is only a wildcard bind address."""
    parts = urlsplit(url)
    return parts.scheme == "http" or parts.hostname in ("0.0.0.0", "::")


def _doubt(gateway: ApiEndpoint, cluster: str, apps: Sequence[str]) -> None:
    """Warn if a host might not receive any requests.

    This is not an error, because the cluster may be added later or the host may be a fallback for
    the owner cluster.
    """
    with suppress(CommandError):  # no cluster directory means a single cluster
        directory = ApiClient(gateway).get(CLUSTERS)
        ids = [each["id"] for each in directory["clusters"]]
        if cluster not in ids:
            meant = did_you_mean(cluster, ids)
            complain("smartgw enroll", f"the directory has no cluster {cluster}{meant}")
        elif directory["affinity"]:
            for app in [app for app in apps if "*" not in app][:MAX_OWNERS_ASKED]:
                if (owner := ApiClient(gateway).owner_of(app)) not in (None, cluster):
                    complain(
                        "smartgw enroll",
                        (
                            f"{owner} owns {app}, so a host in {cluster} is only a fallback for "
                            f"reads; writes need a host with --cluster {owner}"
                        ),
                    )


def _own_cluster(api: ApiClient) -> str:
    status = api.get("/api/v3/status")
    return str(status["gateway"]["cluster"])


def _tables(
    enrollments: Sequence[Mapping[str, Any]], tokens: Sequence[Mapping[str, Any]]
) -> Iterator[str]:
    if enrollments or not tokens:
        yield from _table(enrollments)
    if not tokens:
        return
    if enrollments:
        yield ""
    rows = [
        (
            token["token_id"],
            token["cluster"],
            abbreviate(token["apps"], 4),
            f"{len(token['hosts'])}/{token['uses']}",
            token["expires"],
        )
        for token in tokens
    ]
    yield from listing(("TOKEN", "CLUSTER", "APPS", "USED", "EXPIRES"), rows, "")
    joined = [
        (host_id, token["cluster"], token["token_id"])
        for token in tokens
        for host_id in token["hosts"]
    ]
    if joined:
        yield ""
        yield from listing(("JOINED HOST", "CLUSTER", "TOKEN"), joined, "")


def _table(enrollments: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    rows = [
        (
            each["host_id"],
            each["cluster"],
            abbreviate(each["apps"], 4),
            each["key_id"],
            each["expires"] or "never",
        )
        for each in enrollments
    ]
    nothing = "no host is enrolled by the API; smartgw enroll HOST --key KEY --app APP"
    return listing(("HOST", "CLUSTER", "APPS", "KEY ID", "EXPIRES"), rows, nothing)


def _public(key: str) -> str:
    """Return the public key of a key file. A literal key is passed through for the API to check."""
    if key.startswith("ed25519:"):
        return key
    try:
        return load(key).public_key.text
    except KeyFileError as error:
        raise CommandError(
            f"--key must be a public key (ed25519:...) or a key file: {error}"
        ) from None


COMMAND = Command(
    help="trust hosts: list enrollments, enroll a host, or end that",
    epilog=EXAMPLES,
    arguments=(
        argument("host", metavar="HOST", nargs="?", type=checked(check_host), help="the host's id"),
        argument(
            "--key",
            metavar="KEY",
            help="its public key, as keygen prints it, or the file that keygen made",
        ),
        argument(
            "--app",
            metavar="APP",
            action="append",
            dest="apps",
            help="an app id or pattern that it may serve; may be given again",
        ),
        argument(
            "--expires", metavar="TIME", help="when it ends: 2027-01-31T12:00:00Z (default: never)"
        ),
        argument(
            "--cluster",
            metavar="ID",
            type=checked(check_cluster),
            help="the host's cluster (default: the gateway's)",
        ),
        argument("--remove", action="store_true", help="trust it no more, or take the token back"),
        argument(
            "--uses",
            metavar="N",
            type=between(1, MAX_USES),
            help="hosts of a new token (default: 1)",
        ),
        argument("--prefix", metavar="TEXT", help="beginning of the ids of a token's hosts"),
        argument(
            "--ephemeral",
            action="store_true",
            help="the enrollment of each host of a new token ends 5 minutes after its last tunnel",
        ),
        argument(
            "--url",
            metavar="URL",
            type=checked(lambda text: str(address(text))),
            help="where a token's hosts dial the gateway (default: as its settings say)",
        ),
        argument(
            "--token",
            metavar="TOKEN",
            nargs="?",
            const=NEW,
            help="without a value: make a token that enrolls hosts; else the token of a service",
        ),
        *(one for one in GATEWAY if one[0] != ("--token",)),
    ),
    run=run,
)
