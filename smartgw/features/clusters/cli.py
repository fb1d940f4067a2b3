"""`smartgw owner`: shows owner clusters, and what a change of clusters would move (12.4, 4.1)."""

import argparse
import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

from smartgw.cli import names as known
from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiEndpoint,
    ask,
    ask_any,
    done,
    endpoints,
    name_absent,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import complain, listing, plural, show, table
from smartgw.cli.parser import argument
from smartgw.cli.suggest import did_you_mean
from smartgw.features.clusters.forecast import moves, share
from smartgw_hosts.ownership.clusters import PATH
from smartgw_hosts.ownership.formula import epoch, owner, sorted_ids
from smartgw_hosts.protocol.ids import check_id

HELP = "say which cluster owns an app, and what a change of clusters would move"
EXAMPLES = f"""\
The list of clusters is that of a running gateway; with --clusters it is what you write, and
nobody is asked. A forecast says which share of all apps would get another owner, and names those
of the gateway's apps, of APP and of --apps-file that would.

{WHERE}
examples:
  smartgw owner shop blog
  smartgw owner shop --clusters eu-1,us-1,us-2
  smartgw owner --forecast --add eu-2
  smartgw owner --forecast --add eu-2 --remove us-2 --apps-file apps.txt --json
"""

MAX_ROWS = 60
MAX_DOUBTED = 10
MAX_FILE_BYTES = 64 << 20


@dataclass(frozen=True, slots=True)
class CountedClusters:
    """The clusters that can own apps.

    `mode` is that of the directory, None for clusters from the command line.
    """

    ids: tuple[str, ...]
    mode: str | None


def run(args: argparse.Namespace) -> int:
    _check_usage(args)
    apps = [*args.apps, *_from_file(args.apps_file)]
    if args.clusters:
        _tell(args, apps, CountedClusters(args.clusters, None))
        return 0
    gateways = endpoints(args)
    # The one that answers is asked all else, too.
    gateway, clusters = _running(gateways)
    _tell(args, [*apps, *(_known(gateway) if args.forecast else [])], clusters)
    _doubt(args.apps, gateway)
    return name_absent("owner", gateways)


def _tell(args: argparse.Namespace, apps: Sequence[str], clusters: CountedClusters) -> None:
    if args.forecast:
        after = _changed(args, clusters)
        _tell_forecast(list(dict.fromkeys(apps)), clusters.ids, after, as_json=args.json)
    else:
        _tell_owners(apps, clusters, as_json=args.json)


def _running(gateways: Sequence[ApiEndpoint]) -> tuple[ApiEndpoint, CountedClusters]:
    """Return the first gateway that responds, and its clusters."""
    gateway, answer = ask_any(gateways, "GET", PATH)
    if answer.status != 200:
        raise CommandError(f"{gateway.address}: {answer.error}; or write the ids: --clusters a,b,c")
    ids = [each["id"] for each in answer.body["clusters"] if each["state"] != "gone"]
    if not ids:
        raise CommandError(
            f"{gateway.address}: the list of clusters is empty, so no app has an owner"
        )
    mode = ask(gateway, "GET", "/api/v3/discovery/owner?app=-").body["mode"]
    return gateway, CountedClusters(sorted_ids(ids), mode)


def _known(gateway: ApiEndpoint) -> list[str]:
    """Return the first thousand apps of a gateway, or none without permission."""
    try:
        status = done(ask(gateway, "GET", "/api/v3/status"))
        return [app["app_id"] for app in status["apps"]["shown"]]
    except CommandError as error:
        complain("smartgw owner", f"without the gateway's apps: {error}")
        return []


def _doubt(apps: Sequence[str], gateway: ApiEndpoint) -> None:
    """Warn of unknown apps, which may be mistyped. The formula gives them an owner too."""
    for app in apps[:MAX_DOUBTED]:
        if ask(gateway, "GET", f"/api/v3/apps/{quote(app, safe='')}").status != 404:
            continue
        there = {app for app, _ in known.apps(gateway)}
        if app not in there and (meant := did_you_mean(app, there)):
            complain("smartgw owner", f"no app {app} is known{meant}")


# ---- what is told ----


def _tell_owners(apps: Iterable[str], clusters: CountedClusters, *, as_json: bool) -> None:
    owners = {app: owner(app, clusters.ids) for app in apps}
    if as_json:
        print(
            json.dumps(
                {
                    "epoch": epoch(clusters.ids),
                    "clusters": list(clusters.ids),
                    "mode": clusters.mode,
                    "owners": [{"app_id": app, "owner": found} for app, found in owners.items()],
                }
            )
        )
        return
    mode = "" if clusters.mode in (None, "fresh") else f" ({clusters.mode})"
    show([f"{_named(clusters.ids)}{mode}", "", *table([("APP", "OWNER"), *owners.items()])])


def _tell_forecast(
    apps: Sequence[str], before: Sequence[str], after: Sequence[str], *, as_json: bool
) -> None:
    moving, of_all = moves(apps, before, after), share(before, after)
    if as_json:
        found: dict[str, Any] = {
            "before": {"clusters": list(before), "epoch": epoch(before)},
            "after": {"clusters": list(after), "epoch": epoch(after)},
            "share": round(of_all, 6),
            "known": len(apps),
            "moves": [
                {"app_id": m.app_id, "owner": m.owner, "next_owner": m.next_owner} for m in moving
            ],
        }
        print(json.dumps(found))
        return
    counted = f"{len(moving)} of the {plural(len(apps), 'apps')} known"
    show([f"now    {_named(before)}", f"then   {_named(after)}"])
    show([f"moves  {of_all:.1%} of all apps; {counted}"])
    if moving:
        rows = [(move.app_id, move.owner, move.next_owner) for move in moving]
        show(["", *listing(("APP", "OWNER", "THEN"), rows, "", MAX_ROWS)])


def _named(ids: Sequence[str]) -> str:
    shown = ", ".join(ids[:8]) + (", ..." if len(ids) > 8 else "")
    return f"{plural(len(ids), 'clusters')}: {shown} · epoch {epoch(ids)}"


# ---- what is asked ----


def _check_usage(args: argparse.Namespace) -> None:
    """Exit with 2 for contradictory options."""
    if args.forecast and not (args.add or args.remove):
        args.usage_error("--forecast needs --add ID or --remove ID")
    if not args.forecast and (args.add or args.remove):
        args.usage_error("--add and --remove go with --forecast")
    if not (args.forecast or args.apps or args.apps_file):
        args.usage_error("name an APP, or use --forecast")
    if both := set(args.add) & set(args.remove):
        args.usage_error(f"{min(both)} is to come and to go; keep one of the two")


def _changed(args: argparse.Namespace, before: CountedClusters) -> tuple[str, ...]:
    for added in args.add:
        if added in before.ids:
            raise CommandError(f"{added} is among the clusters already")
    for removed in args.remove:
        if removed not in before.ids:
            raise CommandError(f"{removed} is not among the clusters: {', '.join(before.ids)}")
    after = sorted_ids([*set(before.ids) - set(args.remove), *args.add])
    if not after:
        raise CommandError("no cluster would be left")
    return after


def _from_file(path: Path | None) -> list[str]:
    if path is None:
        return []
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
        if len(data) > MAX_FILE_BYTES:
            raise CommandError(f"{path}: more than {MAX_FILE_BYTES >> 20} MiB")
        lines = (line.removesuffix("\r") for line in data.decode().split("\n"))
        return [line for line in lines if line]
    except OSError as error:
        raise CommandError(f"{path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise CommandError(f"{path}: not UTF-8; save it as UTF-8") from None


def _text(value: str) -> str:
    try:
        value.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError(f"{value!a} is not UTF-8") from None
    return value


def _ids(text: str) -> tuple[str, ...]:
    try:
        found = [check_id("cluster id", part.strip()) for part in text.split(",")]
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if len(set(found)) < len(found):
        raise argparse.ArgumentTypeError(f"{text!a} names a cluster twice")
    return sorted_ids(found)


ARGUMENTS = (
    argument("apps", metavar="APP", nargs="*", type=_text, help="an app's id"),
    argument(
        "--clusters",
        metavar="ID,ID",
        type=_ids,
        help="the ids that are active or draining, instead of a gateway's list",
    ),
    argument("--forecast", action="store_true", help="say what --add and --remove would move"),
    argument(
        "--add", metavar="ID", type=_ids, default=(), help="clusters that would come: a or a,b"
    ),
    argument("--remove", metavar="ID", type=_ids, default=(), help="clusters that would go"),
    argument("--apps-file", metavar="FILE", type=Path, help="more app ids, one a line, UTF-8"),
    *GATEWAY,
)
