"""`smartgw apps`: shows and changes registered apps (12.4, 3.4, 10.1)."""

import argparse
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final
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
from smartgw.features.apps.cli.llm_options import LLM_ARGUMENTS, llm_changes
from smartgw.features.tenants.cli.tenants import suspended_tenants
from smartgw.routing.access_policy import TERMS, read_callers
from smartgw.routing.policy import read_sticky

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
MEMBERS: Final = (
    "label",
    "hostnames",
    "state",
    "origins",
    "own_cors",
    "limit",
    "labels",
    "deadlines",
    "sticky",
    "plain_http",
    "tenant",
    *TERMS,
)
"""What can be written of an app: whoever changes one of these writes the others back."""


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
        wanted = _named(args)
        if args.action == "set":
            told = {"head": args.deadline, "gap": args.gap}
            seconds = {name: value or None for name, value in told.items() if value is not None}
            wanted["deadlines"] = before.get("deadlines", {}) | seconds
            wanted |= llm_changes(args, {**before, **wanted})
        return wanted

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


def _named(args: argparse.Namespace) -> dict[str, Any]:
    """Return the members that the options set."""
    if args.action in _STATES:
        return {"state": _STATES[args.action]}
    found = {
        name: value
        for name in ("hostnames", "origins", "state", "callers", "exposure", "protocol")
        if (value := getattr(args, name)) is not None
    }
    for name in ("label", "tenant"):
        if (said := getattr(args, name)) is not None:
            found[name] = said or None
    for name in ("own_cors", "plain_http"):
        if (said := getattr(args, name)) is not None:
            found[name] = said == "yes"
    if args.limit is not None:
        found["limit"] = args.limit or None
    if args.labels is not None:
        found["labels"] = dict(args.labels)
    if args.sticky is not None:
        found["sticky"] = args.sticky or None
    if args.budget is not None:
        found["budget"] = dict(args.budget) or None
    if args.protocol in ("http", "v2"):
        found["llm"] = None
    if args.max_body is not None:
        found["max_body"] = args.max_body or None
    return found


def _limit(text: str, most: int = 1_000_000) -> int:
    """Parse a limit. 0 stands for the gateway's default."""
    if text == "default":
        return 0
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= most):
        raise argparse.ArgumentTypeError(f'{text!r} is neither 1 to {most} nor "default"')
    return int(text)


def _sticky(text: str) -> str | dict[str, str]:
    """Return the setting in the form of the API, "" for off."""
    by, colon, name = text.partition(":")
    value: str | dict[str, str] = {by: name} if colon else text
    if text == "off":
        return ""
    try:
        read_sticky(value)
    except ValueError:
        some = "cookie, cookie:NAME, header:NAME, address or off"
        raise argparse.ArgumentTypeError(f"{text!r} is none of {some}") from None
    return value


def _pair(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals:
        raise argparse.ArgumentTypeError(f"{text!r} is not KEY=VALUE")
    return key, value


def _caller(text: str) -> str | dict[str, str]:
    by, colon, rest = text.partition(":")
    name, _, issuer = rest.rpartition("@")
    value = {"issuer": issuer, by: name} if colon else text
    try:
        read_callers([value])
    except ValueError:
        some = "anyone, keys, sessions, role:ROLE@ISSUER or subject:SUBJECT@ISSUER"
        raise argparse.ArgumentTypeError(f"{text!r} is none of {some}") from None
    return value


def _units(text: str) -> tuple[str, int]:
    name, units = _pair(text)
    if name not in ("app", "caller", "day"):
        raise argparse.ArgumentTypeError(f"{text!r} is none of app=N, caller=N and day=N")
    return name, _limit(units, 1_000_000_000)


CALLERS = argument(
    "--callers",
    nargs="+",
    metavar="WHO",
    type=_caller,
    help="who may call it: anyone, keys, sessions, role:ROLE@ISSUER, subject:SUBJECT@ISSUER",
)
BUDGET = argument(
    "--budget",
    nargs="*",
    metavar="OF=UNITS",
    type=_units,
    help="of app, caller and day; none for the default",
)
_APP = argument("app", metavar="APP", help="the app's id")
ACTIONS = {
    "list": action(
        "the registered apps",
        argument("--state", choices=tuple(_STATES.values()), help="only those in it"),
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
        argument("--label", help='its label below the base domains; "" for the default'),
        argument("--hostnames", nargs="*", metavar="NAME", help="exact hostnames besides"),
        argument(
            "--origins",
            nargs="*",
            metavar="ORIGIN",
            help="origins whose pages may read its answers",
        ),
        argument("--own-cors", choices=("yes", "no"), help="whether it does its own CORS"),
        argument(
            "--limit", metavar="N", type=_limit, help='requests of one caller in 60 s, or "default"'
        ),
        argument(
            "--deadline",
            metavar="SECONDS",
            type=partial(_limit, most=3_600),
            help='to the answer\'s head, or "default"',
        ),
        argument(
            "--gap",
            metavar="SECONDS",
            type=partial(_limit, most=3_600),
            help='between parts of an answer, or "default"',
        ),
        argument(
            "--labels",
            nargs="*",
            metavar="KEY=VALUE",
            type=_pair,
            help="of your own; decide nothing",
        ),
        argument(
            "--sticky",
            metavar="BY",
            type=_sticky,
            help="by what callers keep their host: cookie, cookie:NAME (the app's own), "
            "header:NAME, address, or off",
        ),
        argument(
            "--plain-http", choices=("yes", "no"), help="whether it is served over plain HTTP, too"
        ),
        CALLERS,
        argument(
            "--exposure",
            choices=("auto", "public", "internal"),
            help="internal: at listen.trusted only; auto: internal if a catalog deploys the app",
        ),
        argument("--protocol", choices=("http", "v2", "llm"), help="what it speaks above HTTP"),
        BUDGET,
        *LLM_ARGUMENTS,
        argument(
            "--max-body",
            metavar="BYTES",
            type=partial(_limit, most=1 << 40),
            help='of a request, or "default"',
        ),
        argument("--tenant", metavar="ID", help='whose app it is; "" for nobody\'s'),
        argument("--state", choices=tuple(_STATES.values())),
    ),
}
