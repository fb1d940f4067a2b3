"""`smartgw apps`: shows and changes registered apps (12.4, 3.4, 10.1)."""

import argparse
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from smartgw.base.rights import DEFAULT_TENANT
from smartgw.cli import traffic
from smartgw.cli.client import (
    GATEWAY,
    WHERE,
    ApiAnswer,
    ApiClient,
    action,
    connect,
    done,
    name_silent,
    print_list,
    segment,
    suggestion,
)
from smartgw.cli.errors import CommandError
from smartgw.cli.output import beside, field_lines, listing, plural, print_result
from smartgw.cli.parser import Command, argument
from smartgw.cli.wait import WAIT, conclude, patient
from smartgw.features.apps.cli.options import MEMBERS, OPTIONS, STATES, changed_fields

EXAMPLES = f"""\
`set` registers an app or updates only the settings that you pass. A list option replaces the whole
list, and passing it without values clears the list. Changes reach every gateway within two
seconds.

New requests to a suspended or retired app get 503, but open streams continue.

{WHERE}
examples:
  smartgw apps
  smartgw apps set shop --origins https://www.example.com --limit 1200
  smartgw apps set shop --hostnames shop.example.com www.shop.example.com
  smartgw apps set reports --timeout 300
  smartgw apps set chat --sticky cookie
  smartgw apps set chat --callers keys role:invoker@https://id.example
  smartgw apps set chat --protocol llm --llm-output 1024 --llm-weights output=4
  smartgw apps suspend shop
  smartgw apps resume shop
  smartgw apps show shop --json
  smartgw apps delete shop
"""
_STATES = {"suspend": "suspended", "resume": "active", "retire": "retired"}


def run(args: argparse.Namespace) -> int:
    api = connect(args)
    path = f"/api/v3/apps/{segment(args.app)}"
    if args.action == "show":
        app = api.get(path, name=args.app)
        found = traffic.traffic_of(api.gateways, args.app)
        ruled = api.request("GET", f"{path}/routes?limit=1")
        lines = (
            *_suspension_notes(api, app),
            *_members(app),
            *_rules(args.app, ruled),
            *traffic.described(found),
        )
        print_result(args, {**app, "traffic": found}, lines)
        return name_silent("apps", found)
    api, query = patient(args)
    if args.action == "delete":
        answers = api.delete(path + query, name=args.app) or {}
        return conclude(args, {"deleted": args.app, **answers}, [f"deleted app {args.app}"])
    return _change(api, query, args)


def _list(args: argparse.Namespace) -> int:
    api = connect(args)
    wanted = {"state": args.state} if args.state else None
    found = api.list_all("/api/v3/apps", "apps", wanted)
    suspended = _suspended_tenants(api, found["apps"])
    return print_list(args, found, _table(found["apps"], suspended)) or api.report_absent("apps")


def _suspended_tenants(api: ApiClient, apps: Sequence[Mapping[str, Any]]) -> set[str]:
    """Return the suspended tenants of these apps. The apps' own `state` does not reflect that."""
    tenants = {app["tenant"] for app in apps if app.get("tenant")}
    with suppress(CommandError):  # The token may not be allowed to list tenants.
        listed = api.list_all("/api/v3/tenants", "tenants")["tenants"] if tenants else []
        return tenants & {tenant["tenant"] for tenant in listed if tenant.get("suspended")}
    return set()


def _suspension_notes(api: ApiClient, app: Mapping[str, Any]) -> Iterator[str]:
    for tenant in _suspended_tenants(api, [app]):
        yield f'Tenant "{tenant}" is suspended, so this app returns 503.'


def _table(apps: Sequence[Mapping[str, Any]], suspended: set[str]) -> Iterator[str]:
    show_tenants = any(app.get("tenant") for app in apps)
    rows = []
    for app in apps:
        origins = "its own CORS" if app["cors_passthrough"] else _short(app["origins"])
        limit = "-" if app["limit"] is None else str(app["limit"])
        state = "tenant suspended" if app.get("tenant") in suspended else app["state"]
        row = [app["app_id"], state, _short(app["served"]), limit, origins]
        if show_tenants:
            row.insert(1, app.get("tenant") or DEFAULT_TENANT)
        rows.append(row)
    heads = ["APP", "STATE", "SERVED AS", "LIMIT", "ORIGINS"]
    if show_tenants:
        heads.insert(1, "TENANT")
    return listing(
        heads, rows, "no apps are registered; to register one, run: smartgw apps set APP"
    )


def _short(values: Sequence[str]) -> str:
    more = f", and {len(values) - 3} more" if len(values) > 3 else ""
    return (", ".join(values[:3]) + more) or "-"


def _members(app: Mapping[str, Any]) -> Iterator[str]:
    fields = {
        name: [*map(_caller_text, value)] if isinstance(value, list) else value
        for name, value in app.items()
    }
    if app.get("catalog") is not None:
        fields["catalog"] = list(app["catalog"]["models"])
    return field_lines(fields, 10)


def _rules(app_id: str, answer: ApiAnswer) -> Iterator[str]:
    """Yield a line with the app's route count, if any. Older gateways don't report routes."""
    if answer.status == 200 and (found := done(answer))["found"]:
        routes = plural(found["found"], "routes")
        yield from beside(f"{'rules':<10} ", f"{routes}: smartgw rules show {app_id}")


def _caller_text(value: str | Mapping[str, str]) -> str:
    """Format a list element. Token rules use the syntax of `--callers`."""
    if isinstance(value, str):
        return value
    by = "role" if "role" in value else "subject"
    return f"{by}:{value[by]}@{value['issuer']}"


def change(
    api: ApiClient,
    app_id: str,
    changed: Callable[[Mapping[str, Any]], Mapping[str, Any]],
    query: str = "",
) -> ApiAnswer:
    """Update an app with a read-modify-write that detects concurrent changes.

    `changed` receives the current app (empty if it does not exist) and returns the fields to
    change.
    """

    def body(before: Mapping[str, Any]) -> dict[str, Any]:
        return {name: before[name] for name in MEMBERS if name in before} | dict(changed(before))

    return api.update(f"/api/v3/apps/{segment(app_id)}", body, create=True, query=query)


def _change(api: ApiClient, query: str, args: argparse.Namespace) -> int:
    def changed(before: Mapping[str, Any]) -> Mapping[str, Any]:
        if not before and args.action != "set":
            meant = suggestion(args.app, api.names("unknown_app"))
            raise CommandError(
                f"app {args.app} is not registered{meant or f'; run: smartgw apps set {args.app}'}"
            )
        if args.action == "set":
            return changed_fields(OPTIONS, args, before)
        return {"state": _STATES[args.action]}

    answer = change(api, args.app, changed, query)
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
    return conclude(args, app, [summary, *_suspension_notes(api, app)])


_APP = argument("app", metavar="APP", help="app ID")


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=GATEWAY,
    run=run,
    actions={
        "list": action(
            "list registered apps",
            argument("--state", choices=STATES, help="filter by state"),
            run=_list,
        ),
        "show": action("show an app's settings, traffic and recent errors", _APP),
        "suspend": action("suspend an app, so that requests get 503 app_suspended", _APP, *WAIT),
        "retire": action("retire an app, so that requests get 503 app_retired", _APP, *WAIT),
        "resume": action("resume serving a suspended or retired app", _APP, *WAIT),
        "delete": action("delete an app's registration and settings", _APP, *WAIT),
        "set": action(
            "register an app or update its settings",
            _APP,
            *WAIT,
            *(option.argument for option in OPTIONS),
        ),
    },
)
