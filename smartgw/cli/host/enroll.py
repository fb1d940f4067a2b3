"""Commands that authorize and revoke hosts."""

import argparse
from collections.abc import Iterable
from typing import TYPE_CHECKING

from smartgw.cli.host.placement import InstallationClusters
from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, connect
from smartgw.client.durations import expires_option
from smartgw.client.errors import CommandError
from smartgw.client.output import print_error, print_result
from smartgw.client.parser import Command, argument, argument_type, check_cluster, check_host
from smartgw.client.resource import Columns, Fields, item_table
from smartgw.features.hosts.tokens import JOIN_TOKENS_PATH
from smartgw_hosts.keyfile import KeyFileError, load
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import EnrollmentResource, RevokedHost

_ENROLL_HELP = """\
An enrollment allows the host with a given public key to serve certain apps. Most hosts enroll
themselves instead, with a token from `smartgw invite host`.

With several clusters, a host joins the cluster that owns its app, unless you choose another one
with --cluster. An enrollment never changes the app's owner.

examples:
  smartgw debug keypairs create shop-1.seed     on the host; prints the public key
  smartgw hosts enroll shop-1 --key ed25519:... --app shop --app 'shop-*'
"""
_REVOKE_HELP = """\
Closes the host's connections within two seconds, whether it joined with a token, was enrolled, or
was approved by the platform's verifier. Other hosts that used the same token are not affected.

An enrolled key stays revoked if its enrollment is applied again. To trust it again, run
`smartgw hosts enroll`.
"""
_PATH = "/api/v3/enrollments"
_BLOCKED = "2000-01-01T00:00:00"
"""The expiration time of a revoked enrollment. See `is_revoked` in features/hosts/records.py."""
_COLUMNS: Columns[Fields] = {
    "HOST": "host_id",
    "CLUSTER": "cluster",
    "APPS": "apps",
    "KEY ID": "key_id",
    "EXPIRES": lambda item: "revoked" if _is_block(item) else item.get("expires") or "never",
    "JOIN TOKEN": "token_id",
}


def _trusted_hosts(api: ApiClient, cluster: str | None) -> list[Fields]:
    """Return the enrollments, and a similar item with a `token_id` for each host that joined."""
    filters = {"cluster": cluster} if cluster else None
    enrolled = [] if api.is_tenant() else api.list_all(_PATH, "enrollments", filters)["enrollments"]
    joined = [
        {"host_id": host, **{name: token[name] for name in ("cluster", "apps", "token_id")}}
        for token in api.list_all(JOIN_TOKENS_PATH, "tokens", filters)["tokens"]
        for host in token["hosts"]
    ]
    # A revoked host is listed only if its enrollment overrules the verifier.
    return [*(item for item in enrolled if item["apps"] or not _is_block(item)), *joined]


def _is_block(item: Fields) -> bool:
    return str(item.get("expires")).startswith(_BLOCKED)


def _list(args: argparse.Namespace) -> int:
    hosts = _trusted_hosts(connect(args), args.cluster)
    empty = "No hosts are enrolled. To add one, run: smartgw invite host --app APP"
    table = item_table(_COLUMNS, hosts, empty, optional=("KEY ID", "JOIN TOKEN"))
    return print_result(args, {"enrollments": hosts}, table)


def _enroll(args: argparse.Namespace) -> int:
    api = connect(args, exact=not args.cluster)
    expires = args.expires and args.expires.timestamp
    body = {"key": _public_key(args.key), "apps": args.apps, "expires": expires}
    placement = InstallationClusters.fetch(api)
    cluster = args.cluster or _default_cluster(placement, args)
    path = f"{_PATH}/{cluster}/{args.host}"
    current = api.request("GET", path)
    if current.status == 200 and _is_block(current.body):
        api.delete(path)
    result: EnrollmentResource = api.put(path, body)
    print_notes(placement.warnings(cluster, result["apps"]))
    text = f"host {args.host} of {cluster} may serve {', '.join(result['apps'])}"
    return print_result(args, result, [text])


def _default_cluster(placement: InstallationClusters, args: argparse.Namespace) -> str:
    """Return the cluster of the host's enrollment, or the owner of its apps if it has none."""
    enrolled = []
    for cluster in placement.clusters:
        response = placement.api.request("GET", f"{_PATH}/{cluster}/{args.host}")
        # Host IDs are unique only within a cluster, so an enrollment for other apps may belong to
        # a different host.
        if response.status == 200 and {*response.body["apps"]} & {*args.apps}:
            enrolled.append(response.body)
    if enrolled:
        return _only_cluster(args.host, enrolled)
    return placement.default_cluster(args.apps) or gateway_cluster(placement.api)


def _only_cluster(host: str, items: Iterable[Fields]) -> str:
    clusters: list[str] = sorted({item["cluster"] for item in items})
    if len(clusters) > 1:
        raise CommandError(
            f"host {host} is enrolled in {' and '.join(clusters)}; choose one with --cluster"
        )
    return clusters[0]


def _revoke(args: argparse.Namespace) -> int:
    api = connect(args, exact=not args.cluster)
    response = api.request("POST", f"/api/v3/hosts/{args.host}/revoke", {"cluster": args.cluster})
    if response.status == 404:
        # No similar name is suggested: when the command is repeated, that would be a healthy host.
        raise CommandError(f"host {args.host} not found; see: smartgw hosts enrollments")
    result: RevokedHost = api.result(response)
    return print_result(args, result, [f"host {args.host} of {result['cluster']} is revoked"])


def _revocable_host(text: str) -> str:
    agent, separator, _ = text.partition(".")
    if separator:
        raise ValueError(
            f"a container is trusted through its agent; revoke {agent} with all its containers, or "
            f"run: {shell(t'smartgw hosts drain {text}')}"
        )
    return check_host(text)


def print_notes(notes: Iterable[str]) -> None:
    for note in notes:
        print_error("smartgw", note)


def gateway_cluster(api: ApiClient) -> str:
    status = api.get("/api/v3/status")
    return str(status["gateway"]["cluster"])


def _public_key(key: str) -> str:
    """Return the public key that is given literally or as a key file."""
    if key.startswith("ed25519:"):
        try:
            return PublicKey.parse(key).text
        except ValueError as error:
            raise CommandError(f"--key: {error}") from None
    try:
        return load(key).public_key.text
    except KeyFileError as error:
        raise CommandError(
            f"--key must be a public key (ed25519:...) or a key file: {error}"
        ) from None


_HOST = argument("host", metavar="HOST", type=argument_type(check_host), help="host ID")
APPS_OPTION = argument(
    "--app",
    metavar="APP",
    action="append",
    dest="apps",
    required=True,
    help="app that the host may serve: an ID, or a pattern like 'shop-*' or '*' (repeatable)",
)
CLUSTER_OPTION = argument(
    "--cluster",
    metavar="ID",
    type=argument_type(check_cluster),
    help="the host's cluster (default: the app's owner cluster)",
)
_CLUSTER_FILTER = argument(
    "--cluster", metavar="ID", type=argument_type(check_cluster), help="filter by cluster"
)

_KEY = argument(
    "--key",
    metavar="KEY",
    required=True,
    help="the host's public key (ed25519:...) or the path of its key file",
)
_REVOKED = argument("host", metavar="HOST", type=argument_type(_revocable_host), help="host ID")
LIST = Command(arguments=(_CLUSTER_FILTER, *GATEWAY_OPTIONS), run=_list)
ENROLL = Command(
    _ENROLL_HELP,
    (_HOST, _KEY, APPS_OPTION, expires_option("never"), CLUSTER_OPTION, *GATEWAY_OPTIONS),
    _enroll,
)
REVOKE = Command(_REVOKE_HELP, (_REVOKED, _CLUSTER_FILTER, *GATEWAY_OPTIONS), _revoke)
