"""`smartgw budgets`: shows remaining budgets, and manages budget groups."""

import argparse
from functools import partial
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from smartgw.client.api_keys import KEYS, key_id
from smartgw.client.client import action, connect, response_body, segment
from smartgw.client.edits import Option, changed_fields, option_arguments, or_unset
from smartgw.client.output import print_result
from smartgw.client.parser import Command, argument, int_in_range
from smartgw.client.resource import Resource, item_table, query_parameters
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import BalanceList, BudgetGroupResource

EXAMPLES = """\
The API keys of a group share its budgets across all apps. To set the budgets of an app or of a
single key, use `smartgw apps set` or `smartgw api-keys set`.

examples:
  smartgw budgets list --app chat
  smartgw budgets create research --month 50000000
  smartgw api-keys set alice --budget-group research
"""

_GROUPS: Final[Resource[BudgetGroupResource]] = Resource(
    noun="budget group",
    path="/api/v3/budget-groups",
    key="budget_groups",
    columns={"GROUP": "name", "TENANT": "tenant", "DAY": "day", "MONTH": "month"},
    create_hint="smartgw budgets create GROUP --month N",
)
_TENANT: Final = argument("--tenant", metavar="ID", help="owning tenant (default: `default`)")
_UNITS: Final = or_unset(int_in_range(1, 10**12), "none")
_OPTIONS: Final = (
    Option("day", "N", 'budget in units per day, or "none"', _UNITS),
    Option("month", "N", 'budget in units per calendar month, or "none"', _UNITS),
)
_FILTERS: Final = (
    argument("--app", help="filter by app"),
    argument("--caller", type=key_id, help="filter by caller, such as an API key's name or ID"),
    argument("--tenant", help="filter by tenant"),
)


def _list(args: argparse.Namespace) -> int:
    api = connect(args)
    parameters = query_parameters(args, _FILTERS)
    if args.caller:
        parameters["caller"] = KEYS.resolve(api, args.caller) or args.caller
    report = api.get("/api/v3/budgets", query=parameters)
    return print_result(args, report, budget_lines(report))


def budget_lines(report: BalanceList) -> list[str]:
    """Return the table for a response of `GET /api/v3/budgets`."""
    has_tenants = len({row["tenant"] for row in report["budgets"]}) > 1
    table = item_table(
        {
            "TENANT": lambda row: has_tenants and row["tenant"],
            "GROUP": "group",
            "APP": "app_id",
            "CALLER": lambda row: row["name"] or row["caller"],
            "PERIOD": "period",
            "LIMIT": lambda row: f"{row['limit']:,}",
            "REMAINING": lambda row: f"{row['remaining']:,}",
            "STATE": "state",
        },
        report["budgets"],
        empty=f"No daily or monthly budget is in use. To add a group, run: {_GROUPS.create_hint}",
        optional=("TENANT", "GROUP", "APP", "CALLER"),
    )
    note = [] if report["complete"] else ["The least used budgets are missing; add a filter."]
    return [*table, *note]


def _path(args: argparse.Namespace) -> str:
    return f"{_GROUPS.path}/{segment(args.name)}?{urlencode(query_parameters(args, [_TENANT]))}"


def _show(args: argparse.Namespace) -> int:
    group = connect(args).get(_path(args), name=args.name)
    return print_result(args, group, _GROUPS.details(group))


def _set(args: argparse.Namespace) -> int:
    response = _GROUPS.write(args, partial(changed_fields, _OPTIONS, args), path=_path(args))
    group = response_body(response, (200, 201))
    hint = shell(
        t"It limits only its keys. To add one: smartgw api-keys set KEY --budget-group {args.name}"
    )
    return print_result(args, group, response.changes or [*_GROUPS.details(group), hint])


_SET_ARGUMENTS: Final = (_GROUPS.name, *option_arguments(_OPTIONS), _TENANT)
COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": action("list what is left of daily and monthly budgets", *_FILTERS, run=_list),
        "show": action("show a group's budgets", _GROUPS.name, _TENANT, run=_show),
        "create": action("add a budget group", *_SET_ARGUMENTS, run=_set),
        "set": action("change a group's budgets", *_SET_ARGUMENTS, run=_set),
        "delete": _GROUPS.delete_action("delete a group that has no keys", _TENANT),
    },
)
