"""`smartgw apps`: shows and changes registered apps."""

import argparse
import re
from contextlib import ExitStack
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.wording import pluralize
from smartgw.client import traffic
from smartgw.client.client import action, connect, print_list
from smartgw.client.edits import changed_fields, option_arguments
from smartgw.client.errors import CommandError
from smartgw.client.output import cell_text, field_lines, print_result
from smartgw.client.parser import Command, argument
from smartgw.client.resource import Fields, Resource
from smartgw.client.tables import state_word, status_cell
from smartgw.client.wait import GUARD_FORCE, WAIT_OPTIONS, print_write_result
from smartgw.features.apps.cli.access import access_level, prepared_policy
from smartgw.features.apps.cli.move import MOVE
from smartgw.features.apps.cli.options import DEFAULTS, OPTIONS, STATES
from smartgw.features.apps.holders import LABELED_POLICY
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import AppResource

EXAMPLES = """\
After `create`, connect the app's server with `smartgw invite host`. `set` changes only the settings
that you pass. It adds to lists such as --hostnames, and options such as --remove-hostnames remove
from them. Changes reach every gateway within two seconds.

A suspended or retired app gets 503, and a deleted app gets 404, even if its hosts keep running.
Open streams are closed. `smartgw rollback` restores a deleted app with its settings and rules.
A new app with the same ID inherits no hosts, invitations or API keys, except through wildcards.

examples:
  smartgw apps create shop
  smartgw apps show shop
  smartgw apps set shop --policy user:anna   require a password
  smartgw apps set shop --callers keys       require an API key
  smartgw apps set shop --origins https://www.example.com --limit 1200
  smartgw apps set shop --hostnames shop.example.com www.shop.example.com
  smartgw apps set previews --hostnames '*.preview.example.com'
  smartgw apps set reports --timeout 5m
  smartgw apps set chat --sticky cookie
  smartgw apps set chat --callers keys role:invoker@https://id.example
  smartgw apps move shop --to us-1
  smartgw apps suspend shop
  smartgw apps delete shop
"""
_NAME_WIDTH = 16
_STATES = {"suspend": "suspended", "resume": "active", "retire": "retired"}


def _owner_text(app: AppResource) -> str | None:
    owner = app["owner"]
    return f"{owner or '-'} (moving to {app['moving_to']})" if app["moving_to"] else owner


def _callers(app: AppResource) -> list[str]:
    """Return the allowed callers in the syntax of `--callers`, or none if anyone may call."""
    callers: list[str] = []
    for caller in app["callers"]:
        if isinstance(caller, str):
            callers.append(caller)
        else:
            claim = "role" if "role" in caller else "subject"
            callers.append(f"{claim}:{caller.get(claim)}@{caller['issuer']}")
    return [] if "anyone" in callers else callers


APPS: Final[Resource[AppResource]] = Resource(
    noun="app",
    path="/api/v3/apps",
    key="apps",
    columns={
        "APP": "app_id",
        "TENANT": "tenant",
        "STATUS": lambda app: status_cell(app["status"]),
        "ACCESS": access_level,
        "PINNED TO": _owner_text,
        "SERVED AS": "served",
    },
    optional=("TENANT", "PINNED TO"),
    create_hint="smartgw apps create APP",
)


def _list(args: argparse.Namespace) -> int:
    api = connect(args)
    filters = {name: value for name in ("state", "label") if (value := getattr(args, name))}
    page = api.list_all(APPS.path, APPS.key, filters)
    return print_list(args, page, APPS.table(page["apps"]))


def _show(args: argparse.Namespace) -> int:
    api = connect(args)
    path = APPS.item_path(api, args.name)
    app: AppResource = api.get(path, name=args.name)
    live = traffic.fetch_traffic(api, args.name)
    answer = api.request("GET", f"{path}/rules")
    rules = {} if answer.status == 404 else api.result(answer)
    routes = pluralize(len(rules.get("routes") or ()), "route")
    status = app["status"]
    hosts = live["hosts"]
    facts = {
        "url": live["url"],
        "status": f"{state_word(status)}: {status['message']}",
        "since": status["since"],
        "next": status["next_step"],
        "hosts": hosts["total"] and f"{hosts['healthy']} of {hosts['total']} healthy",
        "created": app.get("created_at"),
        "last visit": app.get("last_visited_at"),
        "access": f"{access_level(app)}: {app['access']['message']}",
        "callers": _callers(app),
        "hostnames": app["served"],
        "owner": live["owner"] or app["owner"],
        "models": app["catalog"] and list(app["catalog"]["models"]),
        "rules": rules and f"{routes}: {shell(t'smartgw apps rules show {args.name}')}",
    }
    shown = {name: value for name, value in facts.items() if value} | _changed_settings(app)
    if "max_body" in shown and app["max_body"] is not None:
        shown["max_body"] = pluralize(app["max_body"], "byte")
    lines = (
        *field_lines(shown, _NAME_WIDTH),
        *traffic.traffic_lines(live, _NAME_WIDTH),
    )
    return print_result(args, {**app, "url": facts["url"], "traffic": live}, lines)


def _changed_settings(app: Fields) -> dict[str, Any]:
    """Return the settings that differ from the defaults and are not part of the summary."""
    defaults = {**DEFAULTS, "label": app["app_id"]}
    return {
        name: app[name]
        for name in (*(option.field for option in OPTIONS), "llm")
        if name not in ("callers", "hostnames", "owner", "state")
        and cell_text(app[name]) not in ("-", cell_text(defaults.get(name, False)))
    }


def _with_unit(change: str) -> str:
    """Add the unit to a changed body limit, which people may have meant as megabytes."""
    return re.sub(r"^max_body: .*\d$", r"\g<0> bytes", change)


def _write(args: argparse.Namespace) -> int:
    api = connect(args)
    stack = ExitStack()

    @cache  # `change` runs again after a concurrent write.
    def policy_name(option: str, tenant: str | None) -> str:
        return stack.enter_context(prepared_policy(api, option, args.name, tenant=tenant))

    def change(before: Fields) -> Fields:
        if args.action not in _STATES:
            fields = changed_fields(OPTIONS, args, before)
            if option := fields.get("policy"):
                tenant = {**before, **fields}.get("tenant")
                fields["policy"] = policy_name(option, tenant)
                # Even if a container chose the same policy, labels can no longer replace it.
                fields["labels"] = dict({**before, **fields}.get("labels") or {})
                fields["labels"].pop(LABELED_POLICY, None)
            return fields | ({"llm": None} if fields.get("protocol") in ("http", "v2") else {})
        return {"state": _STATES[args.action]}

    with stack:
        response = APPS.write(args, change)
        if response.status == 404 and response.detail("reason") == "unknown_app":
            # The API reports another tenant's app as not found, even for writes.
            raise CommandError(
                f'App ID "{args.name}" is taken by another tenant. Choose another ID.'
            )
        app: AppResource = api.result(response)
    names = ", ".join(app["served"]) or "no hostname"
    verb = "is registered and" if response.status == 201 else "is"
    preposition = "served as" if app["state"] == "active" else "and reserves"
    summary = f"{args.name} {verb} {app['state']}, {preposition} {names}"
    if app["listener"]:
        summary += f" on listener {app['listener']}"
    if app["internal"]:
        summary += " (internal: not reachable from outside)"
    if response.status == 201 and app["owner"]:
        summary += f"; its owner is pinned to {app['owner']}"
    lines = [summary, *map(_with_unit, response.changes if args.action == "set" else ())]
    if app["status"]["reason"] in ("tenant_suspended", "app_moving"):
        lines.append(app["status"]["message"])
    if args.action == "create":
        lines.append(shell(t"To connect its server, run: smartgw invite host --app {args.name}"))
    return print_write_result(args, app, lines)


_WRITE = (APPS.name, *WAIT_OPTIONS)

COMMAND = Command(
    epilog=EXAMPLES,
    run=_write,
    actions={
        "list": action(
            "list apps",
            argument("--state", choices=STATES, help="filter by state"),
            argument("--label", metavar="KEY[=VALUE]", help="filter by one of the app's --labels"),
            run=_list,
        ),
        "show": action("show an app's URL, status, access and errors", APPS.name, run=_show),
        "create": action("add an app", *option_arguments(OPTIONS, edits=False), *_WRITE),
        "set": action(
            "change an app's settings",
            *option_arguments(OPTIONS),
            GUARD_FORCE,
            *_WRITE,
        ),
        "delete": APPS.delete_action(
            "stop serving an app, and delete its settings, rules and domains",
            argument("--force", action="store_true", help="also delete its domains without asking"),
            *WAIT_OPTIONS,
            can_roll_back=True,
        ),
        "suspend": action("suspend an app, so that requests get 503 app_suspended", *_WRITE),
        "retire": action("retire an app, so that requests get 503 app_retired", *_WRITE),
        "resume": action("resume serving a suspended or retired app", *_WRITE),
        "move": MOVE,
    },
)
