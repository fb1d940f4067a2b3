"""`smartgw apps owner`: shows owner clusters, and forecasts ownership changes."""

import argparse
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from smartgw.base.wording import pluralize, summarize_names
from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, connect, segment
from smartgw.client.errors import CommandError
from smartgw.client.files import read_file
from smartgw.client.output import listing, print_error, print_result, table
from smartgw.client.parser import Command, argument, argument_type, check_cluster
from smartgw.client.suggest import did_you_mean
from smartgw.features.gateways.clusters.forecast import moves, share
from smartgw_hosts.ownership.clusters import PATH, directory_hash, owner, sorted_ids

EXAMPLES = """\
The list of clusters comes from a running gateway, unless you pass --clusters to work offline. A
forecast shows the fraction of all apps that would change owner, and lists the affected apps among
the gateway's apps, the APP arguments and --apps-file. Pinned apps keep their owner, but offline
results ignore pins.

examples:
  smartgw apps owner shop blog
  smartgw apps owner shop --clusters eu-1,us-1,us-2
  smartgw apps owner --forecast --add eu-2
  smartgw apps owner --forecast --add eu-2 --remove us-2 --apps-file apps.txt --json
"""

MAX_TYPO_CHECKS = 10
MAX_LOOKUPS = 20
"""For more apps than this, listing all apps is cheaper than looking up each owner."""
MAX_FILE_BYTES = 64 << 20


def run(args: argparse.Namespace) -> int:
    _check_usage(args)
    apps = [*args.apps, *_from_file(args.apps_file)]
    clusters, mode = args.clusters, None
    placements: dict[str, Any] = {}
    if not clusters:
        api = connect(args)
        clusters = _fetch_clusters(api)
        mode = api.get("/api/v3/discovery/owner?app=-")["mode"]
        placements = _fetch_placements(api, apps, listing_all=args.forecast)
        _warn_about_typos(api, args.apps)
    pins = {app: found["owner"] for app, found in placements.items() if found.get("pinned")}
    if args.forecast:
        return _print_forecast(args, list(dict.fromkeys([*apps, *placements])), clusters, pins)
    moving = {app for app, found in placements.items() if found.get("moving")}
    owners = {app: pins.get(app) or owner(app, clusters) for app in apps}
    result = {
        "directory_hash": directory_hash(clusters),
        "clusters": list(clusters),
        "mode": mode,
        "owners": [
            {"app_id": app, "owner": cluster}
            | ({"pinned": True} if app in pins else {})
            | ({"moving": True} if app in moving else {})
            for app, cluster in owners.items()
        ],
    }
    suffix = "" if mode in (None, "fresh") else f" ({mode})"
    notes = dict.fromkeys(pins, " (pinned)") | dict.fromkeys(moving, " (moving; writes are paused)")
    shown = ((app, name + notes.get(app, "")) for app, name in owners.items())
    rows = table([("APP", "OWNER"), *shown])
    return print_result(args, result, chain([f"{_describe_clusters(clusters)}{suffix}", ""], rows))


def _fetch_clusters(api: ApiClient) -> tuple[str, ...]:
    """Return the clusters that can own apps."""
    response = api.request("GET", PATH)
    if response.status != 200:
        raise CommandError(f"{response.error}; you can also pass the IDs with --clusters a,b,c")
    ids = [cluster["id"] for cluster in response.body["clusters"] if cluster["state"] != "gone"]
    if not ids:
        raise CommandError("the list of clusters is empty, so no app has an owner")
    return sorted_ids(ids)


def _fetch_placements(api: ApiClient, apps: Sequence[str], *, listing_all: bool) -> dict[str, Any]:
    """Return the fields `pinned`, `owner` and `moving` by app ID, for `apps` or for all apps."""
    if listing_all or len(apps) > MAX_LOOKUPS:
        try:
            return {
                app["app_id"]: {
                    "pinned": bool(app["owner"]),
                    "owner": app["owner"],
                    "moving": bool(app["moving_to"]),
                }
                for page in api.pages("/api/v3/apps")
                for app in page["apps"]
            }
        except CommandError as error:
            print_error("smartgw apps owner", f"could not list the gateway's apps or pins: {error}")
    answers = {
        app: api.request("GET", f"/api/v3/discovery/owner?{urlencode({'app': app})}")
        for app in apps[:MAX_LOOKUPS]
    }
    return {app: answer.body for app, answer in answers.items() if answer.status == 200}


def _warn_about_typos(api: ApiClient, apps: Sequence[str]) -> None:
    """Warn about unknown app IDs, because even a mistyped ID hashes to an owner."""
    for app in apps[:MAX_TYPO_CHECKS]:
        if api.request("GET", f"/api/v3/apps/{segment(app)}").status != 404:
            continue
        known_apps = {app for app, _ in api.app_hostnames()}
        if app not in known_apps and (hint := did_you_mean(app, known_apps)):
            print_error("smartgw apps owner", f"unknown app {app}{hint}")


# ---- output ----


def _print_forecast(
    args: argparse.Namespace, apps: Sequence[str], before: Sequence[str], pins: Mapping[str, str]
) -> int:
    after = _clusters_after_change(args, before)
    moving = moves((app for app in apps if app not in pins), before, after)
    stranded = sorted(app for app, cluster in pins.items() if cluster in {*before} - {*after})
    moved_share = share(before, after)
    result = {
        "before": {"clusters": list(before), "directory_hash": directory_hash(before)},
        "after": {"clusters": list(after), "directory_hash": directory_hash(after)},
        "share": round(moved_share, 6),
        "known": len(apps),
        "pinned": len(pins),
        "stranded": stranded,
        "moves": [
            {"app_id": m.app_id, "owner": m.owner, "next_owner": m.next_owner} for m in moving
        ],
    }
    lines = [
        f"now    {_describe_clusters(before)}",
        f"after  {_describe_clusters(after)}",
        (
            f"moves  {moved_share:.1%} of all apps; {len(moving)} of the "
            f"{pluralize(len(apps), 'app')} known"
        ),
    ]
    if pins:
        lines.append(f"stays  {pluralize(len(pins), 'app')} pinned")
    if stranded:
        lines.append(
            f"writes would fail for {summarize_names(stranded, 8)}, pinned to a removed cluster; "
            "first run: smartgw apps move APP --to CLUSTER"
        )
    if moving:
        rows = [(move.app_id, move.owner, move.next_owner) for move in moving]
        lines += ["", *listing(("APP", "OWNER", "NEW OWNER"), rows, "")]
    return print_result(args, result, lines)


def _describe_clusters(ids: Sequence[str]) -> str:
    return (
        f"{pluralize(len(ids), 'cluster')}: {summarize_names(ids, 8)} · hash {directory_hash(ids)}"
    )


# ---- input ----


def _check_usage(args: argparse.Namespace) -> None:
    """Exit with status 2 if the options conflict."""
    if args.forecast and not (args.add or args.remove):
        args.usage_error("--forecast requires --add ID or --remove ID")
    if not args.forecast and (args.add or args.remove):
        args.usage_error("--add and --remove require --forecast")
    if not (args.forecast or args.apps or args.apps_file):
        args.usage_error("specify an APP, or use --forecast")
    if both := set(args.add) & set(args.remove):
        args.usage_error(f"{min(both)} cannot be both added and removed")


def _clusters_after_change(args: argparse.Namespace, before: Sequence[str]) -> tuple[str, ...]:
    for added in args.add:
        if added in before:
            raise CommandError(f"{added} is already one of the clusters")
    for removed in args.remove:
        if removed not in before:
            raise CommandError(f"{removed} is not among the clusters: {', '.join(before)}")
    after = sorted_ids([*set(before) - set(args.remove), *args.add])
    if not after:
        raise CommandError("no cluster would be left")
    return after


def _from_file(path: Path | None) -> list[str]:
    if path is None:
        return []
    lines = map(str.strip, read_file(path, MAX_FILE_BYTES).split("\n"))
    return [line for line in lines if line]


def _text(value: str) -> str:
    try:
        value.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError(f"{value!a} is not UTF-8") from None
    return value


def _ids(text: str) -> tuple[str, ...]:
    ids = [check_cluster(part.strip()) for part in text.split(",")]
    if len(set(ids)) < len(ids):
        raise ValueError(f"{text!a} lists a cluster twice")
    return sorted_ids(ids)


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("apps", metavar="APP", nargs="*", type=_text, help="app ID"),
        argument(
            "--clusters",
            metavar="ID,ID",
            type=argument_type(_ids),
            help="use these active or draining clusters instead of querying a gateway",
        ),
        argument(
            "--forecast",
            action="store_true",
            help="show which apps would change owner after --add or --remove",
        ),
        argument(
            "--add",
            metavar="ID",
            type=argument_type(_ids),
            default=(),
            help="comma-separated clusters to add in the forecast",
        ),
        argument(
            "--remove",
            metavar="ID",
            type=argument_type(_ids),
            default=(),
            help="comma-separated clusters to remove in the forecast",
        ),
        argument(
            "--apps-file",
            metavar="FILE",
            type=Path,
            help="UTF-8 file with additional app IDs, one per line",
        ),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
