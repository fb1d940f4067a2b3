"""`smartgw apps`: shows and changes registered apps (12.4, 3.4, 10.1)."""

import argparse
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.cli import names as known
from smartgw.cli import traffic
from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiAnswer,
    ApiEndpoint,
    action,
    ask_any,
    done,
    endpoints,
    listed,
    name_absent,
    name_silent,
    outdated,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import beside, listing, plural, tell
from smartgw.cli.parser import argument
from smartgw.cli.wait import WAIT, conclude, patient
from smartgw.features.apps.cli.options import MEMBERS, OPTIONS, STATES, changed_fields
from smartgw.features.tenants.cli.tenants import suspended_tenants

HELP = "register apps; suspend, retire, list and change them"
EXAMPLES = f"""\
Without an action the registered apps are listed. `set` registers an app, or changes of it what is
named and leaves the rest; a list that is given replaces the whole list, an empty one clears it.
What is changed is in force at every gateway within two seconds.

A suspended or retired app is answered 503 everywhere; streams that are under way go on.

{WHERE}
examples:
  smartgw apps
  smartgw apps set shop --origins https://www.example.com --limit 1200
  smartgw apps set shop --hostnames shop.example.com www.shop.example.com
  smartgw apps set reports --deadline 300
  smartgw apps set chat --sticky cookie
  smartgw apps set chat --callers keys role:invoker@https://id.example
  smartgw apps set chat --protocol llm --llm-output 1024 --llm-weights output=4
  smartgw apps suspend shop
  smartgw apps resume shop
  smartgw apps show shop --json
  smartgw apps delete shop
"""
_STATES = {"suspend": "suspended", "resume": "active", "retire": "retired"}


ARGUMENTS = GATEWAY


def run(args: argparse.Namespace) -> int:
    gateways = endpoints(args)
    if args.action == "list":
        _list(gateways, args)
        return name_absent("apps", gateways)
    path = f"/api/v3/apps/{quote(args.app, safe='')}"
    if args.action == "show":
        app = known.found(gateways, args.app, ask_any(gateways, "GET", path)[1])
        found = traffic.traffic_of(gateways, args.app)
        ruled = ask_any(gateways, "GET", f"{path}/routes?limit=1")[1]
        lines = (
            *_suspension_notes(gateways, app),
            *_members(app),
            *_rules(args.app, ruled),
            *traffic.described(found),
        )
        tell({**app, "traffic": found}, lines, as_json=args.json)
        return name_silent("apps", found)
    gateways, query = patient(args)
    if args.action == "delete":
        answer = ask_any(gateways, "DELETE", path + query)[1]
        answers = known.found(gateways, args.app, answer, (200, 204)) or {}
        return conclude(args, {"deleted": args.app, **answers}, [f"{args.app} is forgotten"])
    return _change(gateways, query, args)


def _list(gateways: Sequence[ApiEndpoint], args: argparse.Namespace) -> None:
    wanted = {"state": args.state} if args.state else None
    found = listed(gateways, "/api/v3/apps", "apps", wanted)
    suspended = _suspended_tenants(gateways, found["apps"])
    tell(found, [*outdated(found), *_table(found["apps"], suspended)], as_json=args.json)


def _suspended_tenants(
    gateways: Sequence[ApiEndpoint], apps: Sequence[Mapping[str, Any]]
) -> set[str]:
    """Return the suspended tenants of these apps. The apps' own `state` does not reflect that."""
    tenants = {app["tenant"] for app in apps if app.get("tenant")}
    return tenants & suspended_tenants(gateways) if tenants else set()


def _suspension_notes(gateways: Sequence[ApiEndpoint], app: Mapping[str, Any]) -> Iterator[str]:
    for tenant in _suspended_tenants(gateways, [app]):
        yield f'Tenant "{tenant}" is suspended, so this app returns 503.'


def _table(apps: Sequence[Mapping[str, Any]], suspended: set[str]) -> Iterator[str]:
    show_tenants = any(app.get("tenant") for app in apps)
    rows = []
    for app in apps:
        origins = "its own CORS" if app["own_cors"] else _short(app["origins"])
        limit = "-" if app["limit"] is None else str(app["limit"])
        state = "tenant suspended" if app.get("tenant") in suspended else app["state"]
        row = [app["app_id"], state, _short(app["served"]), limit, origins]
        if show_tenants:
            row.insert(1, app.get("tenant") or DEFAULT_TENANT)
        rows.append(row)
    heads = ["APP", "STATE", "SERVED AS", "LIMIT", "ORIGINS"]
    if show_tenants:
        heads.insert(1, "TENANT")
    return listing(heads, rows, "no app is registered; smartgw apps set APP")


def _short(values: Sequence[str]) -> str:
    more = f", and {len(values) - 3} more" if len(values) > 3 else ""
    return (", ".join(values[:3]) + more) or "-"


def _members(app: Mapping[str, Any]) -> Iterator[str]:
    for name, value in app.items():
        if name == "catalogue" and value is not None:
            value = list(value["models"])
        if isinstance(value, dict):
            value = ", ".join(f"{key}={text}" for key, text in value.items() if text is not None)
        elif isinstance(value, list):
            value = ", ".join(map(_caller_text, value))
        elif isinstance(value, bool):
            value = "yes" if value else "no"
        yield from beside(f"{name:<10} ", "-" if value in (None, "") else str(value))


def _rules(app_id: str, answer: ApiAnswer) -> Iterator[str]:
    """Yield a line if rules send requests elsewhere. An earlier gateway does not tell."""
    if answer.status == 200 and (found := done(answer))["found"]:
        routes = plural(found["found"], "routes")
        yield from beside(f"{'rules':<10} ", f"{routes}: smartgw rules {app_id}")


def _caller_text(value: str | Mapping[str, str]) -> str:
    """Return an element of a list. A rule for tokens is shown as `--callers` takes it."""
    if isinstance(value, str):
        return value
    by = "role" if "role" in value else "subject"
    return f"{by}:{value[by]}@{value['issuer']}"


def change(
    gateways: Sequence[ApiEndpoint],
    app_id: str,
    changed: Callable[[Mapping[str, Any]], Mapping[str, Any]],
    query: str = "",
) -> ApiAnswer:
    """Read an app, change it and write it back, unless someone else has changed it meanwhile.

    `changed` returns the members to change. It gets the app, which is empty if there is none.
    """
    path = f"/api/v3/apps/{quote(app_id, safe='')}"
    where, read = ask_any(gateways, "GET", path)
    new = read.status == 404
    before = {} if new else done(read)
    wanted = {name: before[name] for name in MEMBERS if name in before}
    wanted |= changed(before)
    condition = {"If-None-Match": "*"} if new else {"If-Match": str(read.etag)}
    return ask_any(
        gateways=[where], method="PUT", path=path + query, body=wanted, fields=condition
    )[1]


def _change(gateways: Sequence[ApiEndpoint], query: str, args: argparse.Namespace) -> int:
    def changed(before: Mapping[str, Any]) -> Mapping[str, Any]:
        if not before and args.action != "set":
            meant = known.suggestion(args.app, known.names(gateways, "unknown_app"))
            raise CommandError(
                f"no app {args.app} is registered{meant or f'; smartgw apps set {args.app}'}"
            )
        if args.action == "set":
            return changed_fields(OPTIONS, args, before)
        return {"state": _STATES[args.action]}

    answer = change(gateways, args.app, changed, query)
    if answer.status == 404 and answer.detail("reason") == "unknown_app":
        # The API treats another tenant's app as missing, even when it is written.
        raise CommandError(f'App ID "{args.app}" is taken by another tenant. Choose another ID.')
    app = done(answer, (200, 201))
    names = ", ".join(app["served"]) or "no hostname"
    what = "is registered and" if answer.status == 201 else "is"
    where = "served as" if app["state"] == "active" else "and reserves"
    summary = f"{args.app} {what} {app['state']}, {where} {names}"
    if app.get("internal"):
        summary += " (internal: not reachable from outside)"
    return conclude(args, app, [summary, *_suspension_notes(gateways, app)])


_APP = argument("app", metavar="APP", help="the app's id")
ACTIONS = {
    "list": action(
        "the registered apps",
        argument("--state", choices=STATES, help="only those in it"),
    ),
    "show": action("one app, its traffic and what went wrong", _APP),
    "suspend": action("answer 503 app_suspended for it", _APP, *WAIT),
    "retire": action("answer 503 app_retired for it", _APP, *WAIT),
    "resume": action("serve it again", _APP, *WAIT),
    "delete": action("forget what was decided about it", _APP, *WAIT),
    "set": action(
        "register an app, or change it",
        _APP,
        *WAIT,
        *(option.argument for option in OPTIONS),
    ),
}
