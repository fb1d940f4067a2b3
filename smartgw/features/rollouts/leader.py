"""Writes the steps of rollouts: the acts of operators, and what the leader decides."""

import contextlib
import time
from collections.abc import Callable, Iterator

from smartgw.features.rollouts.machine import RolloutMachine
from smartgw.features.rollouts.progress import RolloutState
from smartgw.features.rollouts.records import FIRST, HEAD, piece_key
from smartgw.features.rollouts.rollout import (
    Pinned,
    Rollout,
    generation_of,
    rollout_in,
    stored_pieces,
    under_way,
)
from smartgw.features.rollouts.writes import check_later_facts, written_by
from smartgw.features.tenants.entitlements import tenant_in
from smartgw.state.desired import Desired, StateChange
from smartgw.state.interface import (
    AUTHORSHIP,
    Authorship,
    ChangeRefused,
    Conflict,
    DurableState,
    NameTaken,
)
from smartgw.state.kinds import key_of

RolloutEvents = Callable[[RolloutMachine, Rollout], None]
"""Tells the machine of a rollout what has happened."""


async def advance(durable: DurableState, rollout_id: str, events: RolloutEvents) -> Rollout | None:
    """Store what events make of a rollout, and return it. None: it does not exist.

    A rollout that is no longer authorized is rolled back instead of starting its next wave.
    The events are told again if another gateway writes first. Raises StateUnavailable.
    """
    while True:
        desired = durable.desired
        rollout, stored = (
            rollout_in(desired, rollout_id),
            desired.stored(piece_key(rollout_id, HEAD)),
        )
        if rollout is None or stored is None:
            return None
        machine = _machine(desired, rollout)
        events(machine, rollout)
        if machine.progress.wave > rollout.progress.wave and (why := _refusal(durable, rollout)):
            machine = _machine(desired, rollout)
            machine.roll_back(why)
        if machine.progress == rollout.progress:
            return rollout
        rollout = rollout.model_copy(update={"progress": machine.progress})
        with contextlib.suppress(Conflict):
            await durable.write(rollout.piece(), stored.revision)
            return rollout
        await durable.look()


async def reauthorize(durable: DurableState, rollout_id: str) -> None:
    """Roll back a started rollout if its author could not make the change now.

    Raises StateUnavailable.
    """

    def check(machine: RolloutMachine, rollout: Rollout) -> None:
        progress = rollout.progress
        active = progress.wave and not progress.state.over and not progress.state.undone
        if active and (why := _refusal(durable, rollout)):
            machine.roll_back(why)

    await advance(durable, rollout_id, check)


async def finish(durable: DurableState, rollout: Rollout, pinned: Pinned, gateway: str) -> bool:
    """Store the records of a complete rollout, and free those of any that is over.

    Each write can be repeated, so another leader goes on where one has died. Return whether this
    call has ended the rollout. Raises StateUnavailable.
    """
    stored_as = 0
    if rollout.progress.state is RolloutState.COMPLETE:
        try:
            stored_as = await _store(durable, rollout, pinned, gateway)
        except (ChangeRefused, Conflict, NameTaken) as error:
            why = f"its records could not be stored: {error}"

            def undo(machine: RolloutMachine, present: Rollout) -> None:
                if present == rollout:
                    machine.roll_back(why)

            await advance(durable, rollout.id, undo)
            return False
    head = rollout.piece(stored_as=stored_as)

    def release(desired: Desired) -> StateChange:
        pieces = dict.fromkeys(map(key_of, stored_pieces(desired, rollout.id)))
        return {**pieces, key_of(head): head} if _stands(desired, rollout) else {}

    return bool((await durable.commit(release)).change)


async def _store(durable: DurableState, rollout: Rollout, pinned: Pinned, gateway: str) -> int:
    """Write the pinned records as one change of their author. Return its generation."""

    def plan(desired: Desired) -> StateChange:
        if not _stands(desired, rollout):
            return {}
        check_later_facts(desired, rollout.id, pinned)
        return pinned.over(desired)

    approvers = ", ".join(rollout.progress.approved_by)
    about = f"rollout {rollout.id}" + (f", approved by {approvers}" if approvers else "")
    note = f"{rollout.note} ({about})" if rollout.note else about
    with _as_author(rollout, gateway=gateway, note=note):
        done = await durable.commit(plan)
    # Without a change, the leader before has stored it. A change is named by its last write.
    last = None if done.change else done.before.stored([*pinned.change][-1])
    return done.generation if last is None else last.revision + done.before.lift


def _machine(desired: Desired, rollout: Rollout) -> RolloutMachine:
    return RolloutMachine(rollout.strategy, rollout.progress, desired.generation, time.time())


def _refusal(durable: DurableState, rollout: Rollout) -> str:
    """Return why the records of a rollout may not take effect now, or an empty string."""
    desired = durable.desired
    pinned = next((found for one, found in under_way(desired) if one.id == rollout.id), None)
    if pinned is None:
        return ""
    for name in () if rollout.rights.sees(None) else rollout.tenants or ():
        if tenant_in(desired, name).suspended:
            return f"its tenant {name} is suspended"
    try:
        check_later_facts(desired, rollout.id, pinned)
        if not rollout.rights.sees(None):
            change = desired.differing(pinned.over(desired))
            with _as_author(rollout):
                for check in durable.checks:
                    check(desired, change)
    except (ChangeRefused, NameTaken) as error:
        return f"its change is no longer allowed: {error}"
    return ""


@contextlib.contextmanager
def _as_author(rollout: Rollout, *, gateway: str = "", note: str = "") -> Iterator[None]:
    """Check and record the writes of a block as those of a rollout's author."""
    by = Authorship(rollout.author, rollout.request_id, gateway, note, rights=rollout.rights)
    by.assigns_managers = True  # they were assigned when the rollout was created
    token = AUTHORSHIP.set(by)
    try:
        with written_by(rollout.id):
            yield
    finally:
        AUTHORSHIP.reset(token)


def _stands(desired: Desired, rollout: Rollout) -> bool:
    """Return whether no other leader has gone on with a rollout."""
    pins = generation_of(desired, rollout.id, FIRST) > 0
    return pins and rollout_in(desired, rollout.id) == rollout
