"""`smartgw apply`, `diff`, `changes` and `rollback`."""

import argparse
from typing import TYPE_CHECKING

from smartgw.client.client import GATEWAY_OPTIONS, connect, response_body
from smartgw.client.errors import CommandError
from smartgw.client.output import listing, print_lines, print_result
from smartgw.client.parser import Command, argument
from smartgw.client.wait import WAIT_OPTIONS, connect_for_write, print_write_result
from smartgw.features.changes.cli.files import (
    FILES,
    NOTE,
    PRUNING,
    ChangeFiles,
    describe_change,
    prune_options,
)
from smartgw.features.rollouts.cli import ROLLOUT_OPTIONS, begin_rollout, requested_rollout

if TYPE_CHECKING:
    from smartgw.client.api_types import AppliedChange, RollbackOffer

APPLY_EXAMPLES = """\
Up to 1,000 records are applied atomically. Each one replaces the entire existing record, except
that an app keeps its state unless the file sets it. Divide more records among directories, and
apply each one separately, with its own manager.

For a directory, all of its .json and .toml files are applied. Preview a change with `smartgw
diff`, and undo it with `smartgw rollback`. Zones are stored separately and cannot be rolled back.

Each record is tagged with the manager that applied it. --prune deletes the records that this
manager created and that are no longer in the files, and requires --manager or `manager` in a file.
A record that existed before the manager applied it is kept, together with its guards.

example file:
  delete = ["rules/blog", "apps/blog"]
  [apps.shop]
  limit = 1200
  [[rules.shop.routes]]
  name = "api"
  match = [{ prefix = "/api" }]

examples:
  smartgw apply shop.toml
  smartgw apply platform/ --note "ticket 4711" --wait
  smartgw apply platform/ --manager platform --prune
  smartgw apply shop.toml --rollout canary
"""


def _apply(args: argparse.Namespace) -> int:
    files = ChangeFiles(args.files)
    options = {**prune_options(args), **requested_rollout(args, files.rollout)}
    applied = files.send(*connect_for_write(args), note=args.note, **options)
    return _report(args, applied)


DIFF_EXAMPLES = """\
The gateway runs the same validation as for `smartgw apply`, but stores nothing. In the output, +
marks a new record, ~ a changed record, - a deleted record, and ? a record that is no longer in the
files and that --prune would delete.

examples:
  smartgw diff shop.toml
  smartgw diff platform/ --exit-code
"""


def _diff(args: argparse.Namespace) -> int:
    result = ChangeFiles(args.files).send(connect(args), dry_run=True, **prune_options(args))
    return print_result(
        args,
        result,
        describe_change(result),
        failed=args.exit_code and (result["changed"] or result.get("orphaned")),
    )


CHANGES_EXAMPLES = """\
The history covers the last 1,000 changes across all gateways, newest first. Times are in UTC.
ROLLBACK says whether you can undo a change with `smartgw rollback GENERATION`. If it is
unknown, as for a large change, try that command with --dry-run. The audit log contains the records
before and after each change.

examples:
  smartgw history
  smartgw history shop --limit 100
"""


def _changes(args: argparse.Namespace) -> int:
    if not 1 <= args.limit <= 1000:
        args.usage_error("--limit must be between 1 and 1000")
    query = {"match": args.match, "limit": args.limit, "rollback": "true"}
    result = connect(args).get("/api/v3/changes", query=query)
    rows = [
        (
            str(change.get("generation") or "-"),
            change["time"][:19],
            change["author"],
            change["status"].replace("_", " "),
            _rollback_text(change["rollback"]),
            change["summary"] + (f" ({change['note']})" if change["note"] else ""),
        )
        for change in result["changes"]
    ]
    headings = ("GENERATION", "TIME", "AUTHOR", "STATUS", "ROLLBACK", "WHAT")
    lines = [*listing(headings, rows, "no changes")] if rows or result["complete"] else []
    if not result["complete"]:
        lines.append("earlier changes are not known, because this gateway has not read them yet")
    if earlier := result["found"] - len(rows):
        lines.append(f"and {earlier} earlier; use --limit {result['found']} to show all")
    return print_result(args, result, lines)


def _rollback_text(offer: RollbackOffer | None) -> str:
    if offer is None:
        return "unknown"
    options = ["--force"] * offer["needs_force"] + ["--rollout"] * offer["needs_rollout"]
    return (" ".join(options) or "yes") if offer["possible"] else "no"


ROLLBACK_EXAMPLES = """\
Restores the records affected by one change to their previous values, and leaves other changes in
place. Use `smartgw history` to find the generation number. You can undo changes to apps, rules,
policies, plugins, enrollments, domains and tenants.

examples:
  smartgw rollback 42 --dry-run
  smartgw rollback 42 --wait
"""


def _report(args: argparse.Namespace, applied: AppliedChange) -> int:
    """Print a stored change, and start its rollout if it has one."""
    if rollout := applied.get("rollout"):
        return begin_rollout(args, applied, rollout, describe_change(applied))
    return print_write_result(args, applied, describe_change(applied))


def _rollback(args: argparse.Namespace) -> int:
    api, query = connect_for_write(args)
    body = {
        "generation": args.generation,
        "force": args.force,
        "dry_run": args.dry_run,
        "note": args.note or "",
        **requested_rollout(args),
    }
    response = api.request("POST", f"/api/v3/rollbacks{query}", body)
    if response.detail("reason") == "changed_since":
        raise CommandError(f"{response.error}; preview the result with --force --dry-run")
    if response.detail("reason") == "unknown_change":
        raise CommandError(f"{response.error}; to list recent changes, run: smartgw history")
    result: AppliedChange = response_body(response)
    if result.get("effect") and not args.json:
        print_lines([f"The rollback would do this: {result['effect']}."])
    return _report(args, result)


APPLY = Command(
    epilog=APPLY_EXAMPLES,
    arguments=(FILES, NOTE, *PRUNING, *WAIT_OPTIONS, *ROLLOUT_OPTIONS, *GATEWAY_OPTIONS),
    run=_apply,
)


DIFF = Command(
    epilog=DIFF_EXAMPLES,
    arguments=(
        FILES,
        *PRUNING,
        argument("--exit-code", action="store_true", help="exit with 1 if there are differences"),
        *GATEWAY_OPTIONS,
    ),
    run=_diff,
)


CHANGES = Command(
    epilog=CHANGES_EXAMPLES,
    arguments=(
        argument(
            "match",
            metavar="TEXT",
            nargs="?",
            default="",
            help="show only changes that contain this text",
        ),
        argument(
            "--limit",
            metavar="N",
            type=int,
            default=20,
            help="maximum number of changes to show (default: 20)",
        ),
        *GATEWAY_OPTIONS,
    ),
    run=_changes,
)


ROLLBACK = Command(
    epilog=ROLLBACK_EXAMPLES,
    arguments=(
        argument(
            "generation",
            metavar="GENERATION",
            type=int,
            help="generation number of the change to undo",
        ),
        argument(
            "--force",
            action="store_true",
            help="roll back even if that undoes later changes or a guard",
        ),
        argument(
            "--dry-run",
            action="store_true",
            help="show what would change without changing anything",
        ),
        NOTE,
        *WAIT_OPTIONS,
        *ROLLOUT_OPTIONS,
        *GATEWAY_OPTIONS,
    ),
    run=_rollback,
)
