"""`smartgw apps rules`: shows, tests and replaces an app's rules."""

import argparse
import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Final

from smartgw.base.change_fields import CHANGE_FIELDS
from smartgw.base.source_lines import SourceLines
from smartgw.base.wording import pluralize
from smartgw.client.client import action, response_body, segment
from smartgw.client.edits import diff_lines
from smartgw.client.errors import CommandError
from smartgw.client.files import read_source
from smartgw.client.output import listing, print_result
from smartgw.client.parser import Command, argument
from smartgw.client.wait import GUARD_FORCE, WAIT_OPTIONS, connect_for_write, print_write_result
from smartgw_hosts.text import read_text
lazy from smartgw.features.apps.route_analysis import outcomes, past_outcome, route_warnings
lazy from smartgw.proxy.app_rules import read
lazy from smartgw.routing.rules.describe import match_text, target_text
lazy from smartgw.routing.rules.document import RulesRefused
lazy from smartgw.routing.rules.table import RouteTable

EXAMPLES = """\
`show` prints an app's route matches in evaluation order; the first match wins. `set` replaces the
app's rules on every gateway within two seconds.

FILE contains either just the app's rules or a document for `smartgw apply`, in which case only
rules.APP is used.

`test` changes nothing. With --log, it lists the logged requests that the new rules would route
differently. Access logs omit headers, cookies and queries, so some results may be inconclusive.

examples:
  smartgw apps rules show shop
  smartgw apps rules show shop --json > rules.json
  smartgw apps rules test shop rules.toml --log /var/log/smartgw/access.log
  smartgw apps rules set shop rules.toml
  smartgw apps rules delete shop
"""
_CHANGE_ONLY_FIELDS: Final = CHANGE_FIELDS - {"plugins", "settings"}
"""Top-level fields that mark a file as a change document. A rules document can have plugins too,
and a stray `settings` is reported as a mistake in the rules.
"""


def run(args: argparse.Namespace) -> int:
    if args.action == "test":
        return _dry_run(args, _table(args.app, _RulesFile(args.file, args.app)))
    api, query = connect_for_write(args, forces=True)
    path = f"/api/v3/apps/{segment(args.app)}/rules"
    if args.action == "delete":
        response = api.request("DELETE", path + query)
        wait_result = None if response.status == 404 else response_body(response, (200, 204))
        message = (
            f"{args.app} has no rules"
            if response.status == 404
            else f"the rules for {args.app} were deleted"
        )
        return print_write_result(args, {"deleted": args.app, **(wait_result or {})}, [message])
    if args.action == "set":
        file = _RulesFile(args.file, args.app)
        body = json.dumps(file.rules, default=str).encode()
        current = api.request("GET", path)
        headers = {"Content-Type": "application/json"}
        if current.status == 200:
            headers["If-Match"] = str(current.etag)
        response = api.request("PUT", path + query, body, headers)
        if faults := response.detail("errors"):
            raise file.invalid((violation["pointer"], violation["message"]) for violation in faults)
        if pointer := response.detail("pointer"):
            raise file.invalid([(pointer, response.error.removeprefix(f"{pointer}: "))])
        written = api.result(response, name=args.app)
        advice = [f"note: {item['message']}" for item in written["advice"]]
        if file.unused:
            advice.append(f"note: only rules.{args.app} was used; for the rest, run smartgw apply")
        changes = diff_lines("", current.body, json.loads(body)) if current.status == 200 else ()
        outcome = "stored" if "wait" in query else "applied"
        return print_write_result(
            args, written, [f"the rules for {args.app} were {outcome}", *changes, *advice]
        )
    response = api.request("GET", path)
    value = {} if response.status == 404 else api.result(response)
    return print_result(args, value, _route_lines(_table(args.app, value)))


def _table(app: str, source: _RulesFile | Mapping[str, Any]) -> RouteTable:
    """Build the route table for a file or stored document. Raises CommandError if invalid."""
    try:
        if isinstance(source, _RulesFile):
            return RouteTable(app, read(source.rules))
        return RouteTable(app, read(source, strict=False))
    except RulesRefused as error:
        if isinstance(source, _RulesFile):
            raise source.invalid(
                (violation.pointer, violation.message) for violation in error.faults
            ) from None
        faults = "\n".join(f"{fault.pointer or '/'}: {fault.message}" for fault in error.faults)
        raise CommandError(faults) from None


class _RulesFile:
    """An app's rules, read from a rules file or a change document. Raises CommandError.

    Attributes:
        rules: The rules as a JSON value.
        unused: Whether the file also contains other records.
    """

    def __init__(self, name: str, app: str) -> None:
        self._name = name
        document, self._text = read_source(name)
        self.rules: object = document
        self.unused = False
        self._prefix = ""
        if _CHANGE_ONLY_FIELDS.isdisjoint(document):
            return
        by_app = document.get("rules")
        if not isinstance(by_app, dict) or app not in by_app:
            raise CommandError(f"{name} has no rules for app {app}; add them under rules.{app}")
        self.rules = by_app[app]
        self.unused = len(by_app) > 1 or not document.keys() <= {"rules", "manager"}
        self._prefix = f"/rules/{app.replace('~', '~0').replace('/', '~1')}"

    def invalid(self, errors: Iterable[tuple[str, str]]) -> CommandError:
        """Return an error with a `FILE:LINE: POINTER: MESSAGE` line per mistake, in file order."""
        source = SourceLines(self._text)
        located = [(self._prefix + pointer, message) for pointer, message in errors]
        lines = [
            f"{source.locate(self._name, pointer)}: {pointer or '/'}: {message}"
            for pointer, message in sorted(located, key=lambda error: source.line_of(error[0]) or 0)
        ]
        return CommandError("\n".join(lines))


# ---- route order ----


def _route_lines(table: RouteTable) -> Iterator[str]:
    rows = [
        (
            str(number),
            row.route.name,
            str(row.route.priority),
            match_text(row),
            ", ".join(plugin.name for plugin in row.route.plugins) or "-",
            target_text(row.route),
        )
        for number, row in enumerate(table.rows, 1)
    ]
    headings = ("", "ROUTE", "PRIORITY", "MATCH", "PLUGINS", "TO")
    yield from listing(headings, rows, "no routes: all requests go to the app's hosts")


# ---- dry run ----


def _dry_run(args: argparse.Namespace, table: RouteTable) -> int:
    """Print how the proposed rules would change routing."""
    advice = [*route_warnings(table)]
    notes = [f"note: {warning.message}" for warning in advice]
    advice_json = {"advice": [asdict(warning) for warning in advice]}
    if args.log is None:
        return print_result(args, advice_json, [*notes, *_route_lines(table)])
    rerouted, uncertain, total = _replay(args, table)
    rows = [(str(count), *kind) for kind, count in rerouted.most_common()]
    entries = [
        {"count": count, "request": request, "before": before, "after": after}
        for (request, before, after), count in rerouted.most_common()
    ]
    headings = ("COUNT", "REQUEST", "BEFORE", "AFTER")
    lines = [*notes, *listing(headings, rows, "no requests would be routed differently")]
    lines.append(f"{rerouted.total()} of {pluralize(total, 'request')} would be routed differently")
    if uncertain:
        lines.append(
            f"{uncertain} more may be affected, depending on headers, cookies or queries that are "
            "not logged"
        )
    result = {**advice_json, "elsewhere": entries, "unsure": uncertain, "requests": total}
    return print_result(args, result, lines)


def _replay(
    args: argparse.Namespace, table: RouteTable
) -> tuple[Counter[tuple[str, str, str]], int, int]:
    """Replay an access log against a route table.

    Returns:
        The counts of the requests that would be routed differently, the number of requests with an
        uncertain outcome, and the total number of requests.
    """
    rerouted: Counter[tuple[str, str, str]] = Counter()
    uncertain = total = line_number = 0
    try:
        with args.log.open("rb") as log:
            for text in iter(partial(read_text, log, one_line=True), ""):
                line_number += 1
                if text.isspace():
                    continue
                try:
                    line: Mapping[str, Any] = json.loads(text)
                except ValueError:
                    if text.startswith("{") and not text.endswith("\n"):
                        break  # The gateway is still writing this entry.
                    raise
                before = past_outcome(line) if line["app_id"] == args.app else None
                if before is None:
                    continue
                total += 1
                after = outcomes(table, line) if table.rows else [""]
                if before not in after:
                    request = f"{line['method']} {line['hostname']}{line['uri']}"
                    rerouted[request, before or "-", " or ".join(after) or "-"] += 1
                elif len(after) > 1:
                    uncertain += 1
    except OSError as error:
        raise CommandError(f"{args.log}: cannot be read ({error.strerror})") from None
    except ValueError, KeyError, TypeError:
        raise CommandError(
            f"{args.log}: line {line_number} is not an access log entry; "
            "pass the file configured in log.access"
        ) from None
    return rerouted, uncertain, total


_APP = argument("app", metavar="APP", help="app ID")
_FILE = argument("file", metavar="FILE", help="JSON or TOML file with the rules, or - for stdin")

COMMAND = Command(
    epilog=EXAMPLES,
    run=run,
    actions={
        "show": action("show an app's rules in evaluation order", _APP),
        "set": action("replace an app's rules", _APP, _FILE, GUARD_FORCE, *WAIT_OPTIONS),
        "test": action(
            "validate a rules file and preview its effect",
            _APP,
            _FILE,
            argument(
                "--log", metavar="FILE", type=Path, help="access log to replay against the rules"
            ),
        ),
        "delete": action("delete all of an app's rules", _APP, GUARD_FORCE, *WAIT_OPTIONS),
    },
)
