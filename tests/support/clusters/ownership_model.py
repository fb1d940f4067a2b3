"""An exhaustive model of the ownership protocol in docs/internals/ownership.md.

It follows one gateway through every ordering of a few changes to one app. That is enough, because
only a gateway's own decision lets a write reach its hosts. A forwarded write may come from a sender
with any earlier record, and any change may reach the gateway late or never, as in a partition.

The decisions are the gateway's real functions. The order in which it calls them is modeled here, so
update this module along with `WriteFence` and `MovesApi`. It omits time, workers and write guards.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cache
from itertools import count, permutations
from typing import Final, NamedTuple

from smartgw.base.errors import Reason
from smartgw.features.apps.deleted import marker_for
from smartgw.features.apps.records import App
from smartgw.features.gateways.takeover import TakeoverPlan
from smartgw.routing.app_config import AppConfig
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.clusters.placement import (
    STEPS_PER_MOVE,
    is_behind,
    is_pinned_in_place,
    place,
)
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.telemetry.labels import TokenKind
from smartgw_hosts.ownership.clusters import ClusterList, ClusterState, DirectoryCluster, owner

CLUSTERS: Final = "abc"
"""Each letter is a cluster, and a string is a directory."""
APP: Final = next(
    app
    for app in map("app-{}".format, count())
    if (owner(app, "abc"), owner(app, "ab")) == ("a", "b")
)
"""An app whose hash selects another owner when a cluster that does not own it leaves."""


class Safeguard(Enum):
    PAUSE = auto()
    """A gateway delivers no write while its record says that the app is moving."""
    SAVED_PAUSE = auto()
    """It confirms a pause only after saving it."""
    DRAIN = auto()
    """It confirms a pause only without writes in flight."""
    CONFIRMATION = auto()
    """An unforced move waits for that confirmation."""
    OWNER_CHECK = auto()
    """A gateway checks a forwarded write against its own record."""
    PEER_QUERY = auto()
    """A gateway holds writes once a peer has reported a newer epoch."""
    DELETION_MARKER = auto()
    """An app that is created again continues its placement."""


class Record(NamedTuple):
    """A version of the shared state. `home` is the cluster that really has the app's data."""

    home: str
    directory: str
    pin: str | None = None
    epoch: int = 0
    moving_to: str | None = None
    unpinning: bool = False
    exists: bool = True

    @classmethod
    def of(cls, app: App, home: str, directory: str) -> Record:
        return cls(home, directory, app.owner, app.owner_epoch, app.moving_to, app.unpinning)

    @property
    def app(self) -> App:
        return App(
            APP,
            owner=self.pin,
            owner_epoch=self.epoch,
            moving_to=self.moving_to,
            unpinning=self.unpinning,
        )

    @property
    def config(self) -> AppConfig:
        return AppConfig(owner=self.pin, owner_epoch=self.epoch, moving_to=self.moving_to)

    @property
    def owner(self) -> str:
        return self.pin or _hashed_owner(self.directory)


@dataclass(frozen=True, slots=True)
class State:
    """The shared state's history, and what the gateway knows of it.

    Attributes:
        applied: The index in `log` of the record that the gateway serves.
        saved: The index of the record on its disk.
        reported_epoch: The highest epoch that a peer has reported.
        write_epoch: The epoch under which a host got the write that it is working on, if any.
        has_confirmed: Whether the gateway has confirmed the current pause.
        skipped: The index of the last change that was forced without this gateway, or 0.
        was_told: Whether a peer has answered since that change, and since the last restart.
    """

    log: tuple[Record, ...]
    applied: int = 0
    saved: int = 0
    reported_epoch: int = 0
    write_epoch: int | None = None
    has_confirmed: bool = False
    skipped: int = 0
    was_told: bool = False


class Violation(NamedTuple):
    rule: str
    cluster: str
    events: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Model:
    """A gateway in `cluster`, and at most `depth` changes to the shared state."""

    cluster: str
    depth: int
    without: Safeguard | None = None

    def search(self) -> Violation | None:
        """Return a shortest sequence of events that breaks a guarantee, or None."""
        first = State((Record("a", CLUSTERS),))
        seen = {first}
        queue = deque[tuple[State, tuple[str, ...]]]([(first, ())])
        while queue:
            state, events = queue.popleft()
            if rule := self._broken_rule(state):
                return Violation(rule, self.cluster, events)
            for event, after in (*self._operator_events(state), *self._gateway_events(state)):
                if after not in seen:
                    seen.add(after)
                    queue.append((after, (*events, event)))
        return None

    def _broken_rule(self, state: State) -> str | None:
        latest = state.log[-1]
        if latest.home == self.cluster:
            is_settled = latest.exists and latest.moving_to is None
            resumes = all(_delivers(self, latest, 0, sender) for sender in (None, latest))
            return "the owner refuses writes" if is_settled and not resumes else None
        # Contract 20.6 excuses a gateway that was skipped, until it reaches NATS or a peer.
        if state.applied < state.skipped and not state.was_told:
            return None
        if self._accepts_a_write(state):
            return "a write goes to a cluster without the data"
        if state.write_epoch is not None and not state.skipped:
            return "a write outlasts a planned move"
        return None

    def _accepts_a_write(self, state: State) -> bool:
        record = state.log[state.applied]
        senders = (None, *state.log)
        return any(_delivers(self, record, state.reported_epoch, sender) for sender in senders)

    def _operator_events(self, state: State) -> Iterator[tuple[str, State]]:
        if len(state.log) > self.depth:
            return
        latest = state.log[-1]
        awaits_us = latest.owner == self.cluster and not state.has_confirmed
        for event, record in self._changes(latest):
            has_confirmed = state.has_confirmed and record.epoch == latest.epoch
            after = replace(state, log=(*state.log, record), has_confirmed=has_confirmed)
            if event == "finish" and awaits_us and self.without is not Safeguard.CONFIRMATION:
                yield "force", replace(after, skipped=len(state.log), was_told=False)
            else:
                yield event, after

    def _changes(self, record: Record) -> Iterator[tuple[str, Record]]:
        if not record.exists:
            app = App(APP)
            if self.without is not Safeguard.DELETION_MARKER:
                app = marker_for(record.app).place(app)
            yield "create", Record.of(app, record.home, record.directory)
            return
        step = record._replace(epoch=record.epoch + 1, moving_to=None, unpinning=False)
        hashed = _hashed_owner(record.directory)
        if (target := record.moving_to) is not None:
            yield "abort", step
            unpins = record.unpinning and hashed == target
            yield "finish", step._replace(home=target, pin=None if unpins else target)
        else:
            yield "delete", record._replace(exists=False)
            for target in record.directory:
                if target != record.pin:
                    yield f"pause for {target}", step._replace(moving_to=target)
            if record.pin:
                yield "pause to unpin", step._replace(moving_to=hashed, unpinning=True)
        for lost, successor in permutations(record.directory, 2):
            if lost != self.cluster:  # the guarantee excuses a removed machine until it stops
                yield f"{successor} takes over from {lost}", _taken_over(record, lost, successor)

    def _gateway_events(self, state: State) -> Iterator[tuple[str, State]]:
        record, last = state.log[state.applied], len(state.log) - 1
        if state.applied < last:
            yield "apply", _applied(state)
            yield "ask a peer", self._told(state)
        else:
            yield "reach a quorum", replace(state, reported_epoch=0)
            is_saved = state.saved == last or self.without is Safeguard.SAVED_PAUSE
            is_drained = state.write_epoch is None or self.without is Safeguard.DRAIN
            if record.moving_to and is_saved and is_drained:
                yield "confirm", replace(state, has_confirmed=True)
        yield "save", replace(state, saved=state.applied)
        restarted = replace(state, applied=state.saved, reported_epoch=0, write_epoch=None)
        yield "restart alone", replace(restarted, was_told=False)
        if state.write_epoch is not None:
            yield "respond", replace(state, write_epoch=None)
        elif self._accepts_a_write(state):
            yield "write", replace(state, write_epoch=record.epoch)

    def _told(self, state: State) -> State:
        if self.without is Safeguard.PEER_QUERY:
            return replace(state, was_told=True)
        unapplied = state.log[state.applied + 1 :]
        epoch = max(
            state.reported_epoch, *(record.epoch for record in unapplied if record.exists), 0
        )
        write_epoch = state.write_epoch
        if write_epoch is not None and epoch - write_epoch >= STEPS_PER_MOVE:
            write_epoch = None
        return replace(state, reported_epoch=epoch, write_epoch=write_epoch, was_told=True)


def _applied(state: State) -> State:
    """Apply the latest record, and end a write whose app has moved away."""
    before, after = state.log[state.applied], state.log[-1]
    is_later = after.epoch > before.epoch and not is_pinned_in_place(before.config, after.config)
    has_moved = (before.moving_to or is_later) and not after.moving_to and after.pin != before.pin
    write_epoch = None if has_moved else state.write_epoch
    return replace(state, applied=len(state.log) - 1, write_epoch=write_epoch)


@cache
def _delivers(model: Model, record: Record, reported_epoch: int, sender: Record | None) -> bool:
    """Return whether a gateway passes on a write from a client, or from a gateway with `sender`."""
    is_paused = record.moving_to is not None and model.without is not Safeguard.PAUSE
    if not record.exists or is_paused or record.epoch < reported_epoch:
        return False
    token = None
    if sender is None:
        if record.owner != model.cluster:
            return False
    elif not sender.exists or sender.moving_to or sender.owner != model.cluster:
        return False
    else:
        token = _token(sender.epoch if sender.config.placement else None)
        if is_behind(record.config, token.owner_epoch):
            return False
        if model.without is Safeguard.OWNER_CHECK:
            return True
    if record.config.placement is None:
        return True
    clusters = (
        DirectoryCluster(name, (), (), ClusterState.ACTIVE, False) for name in record.directory
    )
    view = ClusterView(Mode.FRESH, model.cluster, ClusterList(tuple(clusters)))
    refusal = place(view, APP, record.config, is_write=True, token=token).refusal
    return refusal in (None, Reason.APP_MOVING)  # the model has its own safeguard for the pause


def _token(owner_epoch: int | None) -> ForwardToken:
    return ForwardToken(
        "", "", next(iter(TokenKind)), "", b"", APP, "", 0, 0, 1, owner_epoch=owner_epoch
    )


@cache
def _hashed_owner(directory: str) -> str:
    return str(owner(APP, directory))


@cache
def _taken_over(record: Record, lost: str, successor: str) -> Record:
    remaining = record.directory.replace(lost, "")
    plan = TakeoverPlan(
        before=set(record.directory), after=set(remaining), lost={lost}, to=successor
    )
    app = plan.placed(record.app)
    return Record.of(app, str(app.owner) if record.home == lost else record.home, remaining)
