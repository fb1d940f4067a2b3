"""`smartgw gateways remove`: removes machines that are down, and takes over their apps."""

import argparse
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from smartgw.base.wording import pluralize, summarize_names
from smartgw.client import terminal
from smartgw.client.client import GATEWAY_OPTIONS, ApiClient, connect
from smartgw.client.errors import CommandError
from smartgw.client.output import print_error, print_result, report, table
from smartgw.client.parser import Command, argument, argument_type, check_cluster
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.ownership import MAX_LISTED_APPS
from smartgw.machine.cli.rotate import REMOVAL_NOTICE
from smartgw.machine.cli.setup import dns_removal_lines
from smartgw.machine.cli.survivor import Survivor
from smartgw.machine.cli.waiting import fetch_membership, wait_for_machine, wait_until
from smartgw.state.problems import BUCKET_LOST
from smartgw_hosts.protocol.ids import check_id

if TYPE_CHECKING:
    from smartgw.client.api_types import TakenOverApp

EXAMPLES: Final = """\
The other machines stop trusting the machine's keys, stop waiting for it, and rotate the secrets
that it held. All gateway tokens are revoked. For a machine that still runs, use
`smartgw gateways leave`.

If you remove the last machines of a cluster, another cluster takes over its apps, whether they are
pinned or not. The command lists those apps and asks first. All other apps keep their owners. If the
command is interrupted, run it again. See docs/regions/region-down.md.

If half or more of the machines are down, run this command as root on a survivor, and name all of
them. Make sure that they are really down, or both sides accept writes until the network returns.

examples:
  smartgw gateways remove gw-2
  smartgw gateways remove east-1 east-2 east-3 --to west
"""
_COMPROMISE_NOTICE: Final = (
    "If the machine was compromised, also replace all API tokens and the backup key.",
    'For all steps, see "Recover from a compromised machine" in docs/internals/threat-model.md.',
)
_ELECTION_SECONDS: Final = 30.0
"""How long to wait for NATS, in case the dead machine led it."""


def run(args: argparse.Namespace) -> int:
    api = connect(args).with_timeout(60.0)
    membership = fetch_membership(api)
    # No similar name is suggested: when the command is repeated, that would be a healthy machine.
    lines = [
        f'"{name}" has already been removed, or never existed. To list machines: smartgw gateways'
        for name in args.machines
        if membership.machine(name) is None
    ]
    dead = [machine.id for machine in membership.trusted if machine.id in args.machines]
    removal = _Removal(args, api, dead)
    if dead:
        _remove(args, membership, removal)
    names = {*args.machines, *removal.rejoining}
    removed = [machine for machine in membership.machines if machine.id in names]
    for machine in removed:
        wait_for_machine(api, machine.id, "absent")
        lines.append(f'"{machine.id}" was removed, and its keys are no longer accepted.')
    lines += dns_removal_lines(membership, removed)
    if removal.rejoining:
        wait_until("the cluster's new key", lambda: _has_final_key(fetch_membership(api)))
    lines += [*REMOVAL_NOTICE, *_COMPROMISE_NOTICE] if removed else ["Nothing was changed."]
    lines = [*removal.outcome(), *lines, *removal.next_steps()]
    result = {"removed": [machine.id for machine in removed], "apps": removal.effects["apps"]}
    return print_result(args, result, lines)


class _Removal:
    """The request that removes all machines in one change.

    Attributes:
        dead: The IDs of the machines that the operator has named.
        rejoining: The IDs of the survivors that are removed with them.
        effects: The effects that the operator has confirmed, as the API describes them.
    """

    def __init__(self, args: argparse.Namespace, api: ApiClient, dead: Sequence[str]) -> None:
        self.dead = dead
        self.rejoining: Sequence[str] = ()
        self.effects: Mapping[str, Any] = {"apps": []}
        self._args = args
        self._api = api

    def confirm(self, rejoining: Sequence[str] = (), *, force: bool = False) -> None:
        """Show any effects that are not confirmed yet. Raises CommandError without a yes."""
        args = self._args
        self.rejoining = rejoining
        body = self._body(to=args.to, force=force or args.force, dry_run=True)
        effects = self._api.post(self._path, body)
        if rejoining or effects["apps"] not in ([], self.effects["apps"]):
            report(_preview(effects, rejoining), sys.stderr)
            if not args.yes and (args.json or not terminal.confirm("Take over?")):
                raise CommandError("nothing was changed; to take over, answer y or add --yes")
            # This is refused if a machine has returned while the question was open.
            self._api.post(self._path, body)
        self.effects = effects

    def store(self, *, force: bool = False) -> bool:
        """Store the removal. Return False if the shared state cannot be changed."""
        body = self._body(to=self.effects["to"], force=force or self._args.force)
        answer = self._api.request("POST", self._path, body)
        if answer.status == 503:
            return False
        # An earlier attempt may have succeeded although its response was lost.
        if answer.status != 404 or not self._is_stored():
            self._api.result(answer)
        return True

    def is_bucket_lost(self) -> bool:
        """Return whether a gateway reports that NATS has lost data."""
        problems = self._api.get("/api/v3/problems")["problems"]
        return any(each["id"] == BUCKET_LOST.id and not each["resolved_at"] for each in problems)

    def _is_stored(self) -> bool:
        trusted = {machine.id for machine in fetch_membership(self._api).trusted}
        return trusted.isdisjoint((*self.dead, *self.rejoining))

    def outcome(self) -> Iterator[str]:
        """Yield the result of a takeover, as a paragraph of its own."""
        apps = self.effects["apps"]
        if not apps:
            return
        yield ""
        for owner in sorted({app["next_owner"] for app in apps}):
            names = [app["app_id"] for app in apps if app["next_owner"] == owner]
            yield (
                f"Now owned by {owner}: {summarize_names(names, MAX_LISTED_APPS, is_partial=True)}"
            )
        yield ""

    def next_steps(self) -> Iterator[str]:
        if not self.effects["apps"] and not self.rejoining:
            return
        yield ""
        if self.rejoining:
            yield f"These machines have stopped, and can join again: {', '.join(self.rejoining)}"
        yield "To bring a machine back, run on it the line from: smartgw invite gateway"

    @property
    def _path(self) -> str:
        return f"/api/v3/gateways/{self.dead[0]}/remove"

    def _body(self, **options: object) -> dict[str, object]:
        return {"along_with": self.dead[1:], "rejoining": self.rejoining, **options}


def _remove(args: argparse.Namespace, membership: Membership, removal: _Removal) -> None:
    """Store a removal with the quorum if there is one, and otherwise continue on this machine."""
    remaining = len(membership.trusted) - len(removal.dead)
    keeps_majority = remaining > len(removal.dead)
    survivor = Survivor.find(args, membership)
    if survivor is not None:
        survivor.check_all_named(removal.dead)
    if survivor is None or (keeps_majority and not survivor.dropped):
        removal.confirm()
        if not removal.store():
            _wait_for_election(removal)
        return
    if survivor.has_quorum and not survivor.dropped:
        removal.confirm()
        if removal.store():
            return
    rejoining = survivor.check(removal.dead, force=args.force)
    # Dropping machines restarts NATS, after which the gateway briefly presumes that all are up.
    removal.confirm(rejoining, force=survivor.dropped.issuperset(removal.dead))
    survivor.continue_alone()
    print_error(
        "smartgw gateways remove",
        f'there is no quorum, so "{survivor.machine.id}" now continues alone',
    )
    wait_until("NATS to accept changes", lambda: _store_alone(survivor, removal))


def _store_alone(survivor: Survivor, removal: _Removal) -> bool:
    # There is no way back now, even if one of the machines has reported in the meantime.
    if removal.store(force=True):
        return True
    if removal.is_bucket_lost():
        survivor.repair_state()
    return False


def _wait_for_election(removal: _Removal) -> None:
    try:
        wait_until("NATS to accept changes", removal.store, _ELECTION_SECONDS)
    except CommandError:
        raise CommandError(
            "the removal cannot be stored, because there is no quorum. Start the machines that can "
            "still run, or run this command as root on a surviving machine, and name every machine "
            "that is down. If those are fewer than half, name all other machines."
        ) from None


def _has_final_key(membership: Membership) -> bool:
    """Return whether an invitation would pin the key that its cluster is going to use."""
    # Until the switch, every machine that joins makes the rotation start over with another key.
    rotations = (rotation for rotation in membership.rotating if rotation.cluster)
    return all(rotation.switching and not rotation.repeat for rotation in rotations)


def _preview(effects: Mapping[str, Any], rejoining: Sequence[str]) -> Iterator[str]:
    if apps := effects["apps"]:
        lost = " and ".join(effects["lost_clusters"])
        yield f"Removing cluster {lost} affects {pluralize(effects['app_count'], 'app')}:"
        yield from (f"  {line}" for line in table([_row(app) for app in apps]))
        if unlisted := effects["app_count"] - len(apps):
            yield f"  ... and {unlisted:,} more"
        if missing := [app["app_id"] for app in apps if not app["has_standby"]]:
            yield (
                "These apps have no standby, and stay down until their new owner has a healthy "
                f"host: {summarize_names(missing, MAX_LISTED_APPS, is_partial=True)}"
            )
        yield (
            "Promote the apps' databases first, because their writes go to the new owner at once. "
            f"Writes that were not replicated stay behind in {lost}."
        )
        yield f"If {lost} is only cut off, it also accepts writes until the network returns."
    if rejoining:
        yield (
            "Without a quorum, only this machine can continue. These machines stop serving until "
            f"you give each of them a new invitation: {', '.join(rejoining)}"
        )


def _row(app: TakenOverApp) -> tuple[str, str, str]:
    change = f"{app['owner']} -> {app['next_owner']}"
    if app["owner"] == app["next_owner"]:
        change = f"stays in {app['owner']}, and its move is aborted"
    return app["app_id"], change, "" if app["has_standby"] else "no standby"


COMMAND: Final = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "machines",
            metavar="MACHINE",
            nargs="+",
            type=argument_type(lambda text: check_id("machine id", text)),
            help="the machine's ID, as shown by `smartgw gateways`",
        ),
        argument(
            "--to",
            metavar="CLUSTER",
            type=argument_type(check_cluster),
            help="cluster that takes over a lost cluster's apps (default: the only one left)",
        ),
        argument("--yes", action="store_true", help="take over without asking for confirmation"),
        argument("--force", action="store_true", help="remove the machine even if it is running"),
        *GATEWAY_OPTIONS,
    ),
    run=run,
)
