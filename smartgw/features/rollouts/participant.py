"""Puts in force what the rollouts tell this gateway, and answers them (contract 16.10, 16.13)."""

import asyncio
from dataclasses import replace
from typing import Final

from smartgw.base.telemetry.traffic_counts import SideKey, TrafficCounts
from smartgw.control.health.heartbeat import ReportedRollout
from smartgw.control.health.traffic import STEP
from smartgw.control.health.traffic_history import TrafficHistory
from smartgw.control.sync.applier import Acceptance
from smartgw.control.sync.nacks import NackReason
from smartgw.control.workers.data_plane import DataPlane
from smartgw.features.apps.queries import missing_plugin, routing_update
from smartgw.features.apps.records import PLATFORM, app_key, rules_key
from smartgw.features.rollouts.data.extension import TRIALS
from smartgw.features.rollouts.data.traffic import MISROUTED, SideCount, total
from smartgw.features.rollouts.records import FIRST
from smartgw.features.rollouts.rollout import Pinned, Rollout, generation_of, under_way
from smartgw.routing.canary import Trial
from smartgw.routing.table import AppUpdate, PlatformUpdate
from smartgw.state.desired import Desired
from smartgw.state.kinds import subject_of

_STEPS_BEFORE: Final = round(600 / STEP)
"""The ten minutes before a rollout, in steps of the traffic's history."""


class Participant:
    """The part that the gateway `name` has in all rollouts."""

    def __init__(
        self, name: str, acceptance: Acceptance, plane: DataPlane, history: TrafficHistory
    ) -> None:
        self._name = name
        self._acceptance = acceptance
        self._plane = plane
        self._history = history
        self._trials: list[Trial] = []
        self._answers: dict[str, ReportedRollout] = {}
        self._counts: dict[SideKey, SideCount] = {}

    async def follow(self, desired: Desired) -> None:
        """Put the rollouts of a state in force. One call at a time."""
        trials, answers = [], {}
        for rollout, pinned in under_way(desired):
            progress, refusal = rollout.progress, ""
            if progress.wave and not progress.state.undone:
                after = await asyncio.to_thread(_after, desired, pinned)
                if share := progress.share(self._name):
                    refusal = self._refusal(rollout, pinned, after)
                trials.append(trial_of(rollout, pinned, after, 0 if refusal else share))
            if progress.wave:
                before = self._before(rollout, pinned)
                answers[rollout.id] = ReportedRollout(
                    id=rollout.id, step=progress.step, refusal=refusal[:256], before=before
                )
        keys = [(one.rollout_id, one.step, new) for one in trials for new in (True, False)]
        self._counts = {key: self._counts.get(key, SideCount()) for key in keys}
        if trials != self._trials:
            # The table must have the records of a complete rollout before its trial ends.
            await self._plane.in_force()
            await self._plane.publish_deferred(TRIALS, trials)
            await self._plane.in_force()
            self._trials = trials
        self._answers = answers

    def may_differ(self, desired: Desired) -> bool:
        """Return whether an answer may change by itself: a plugin has come, or workers die."""
        crashed = self._acceptance.has_crashed
        return any(
            bool(one.refusal) != crashed(generation_of(desired, one.id, FIRST))
            for one in self._answers.values()
        )

    def count(self, traffic: TrafficCounts) -> None:
        """Add the requests of a period."""
        for key in traffic.sides.keys() & self._counts.keys():
            self._counts[key] = total((self._counts[key], SideCount(*traffic.sides[key])))

    def answers(self) -> tuple[ReportedRollout, ...]:
        """Return what this gateway says of each rollout that has started."""
        return tuple(
            one.model_copy(
                update={
                    side: tuple(self._counts.get((one.id, one.step, side == "new"), SideCount()))
                    for side in ("new", "old")
                }
            )
            for one in self._answers.values()
        )

    def _refusal(self, rollout: Rollout, pinned: Pinned, after: Desired) -> str:
        """Return why this gateway cannot take the new rules, or an empty text."""
        acceptance = self._acceptance
        for app_id in sorted(pinned.apps):
            if file := missing_plugin(after, app_id, acceptance.has_file):
                return f"{NackReason.MISSING_PLUGIN}: no file {file} in plugins.dir"
            for key in {app_key(app_id), rules_key(app_id)} - pinned.change.keys():
                if acceptance.holds_back(key):
                    return f"it refuses an earlier change ({subject_of(key)})"
        generation = generation_of(after, rollout.id, FIRST)
        running = {(one.rollout_id, one.step) for one in self._trials if one.share}
        if (rollout.id, rollout.progress.step) not in running:
            acceptance.try_out(generation)
        if acceptance.has_crashed(generation):
            return f"{NackReason.CRASHED}: a process died twice soon after taking it"
        return ""

    def _before(self, rollout: Rollout, pinned: Pinned) -> tuple[int, int]:
        """Return the traffic of a rollout's apps before this gateway heard of its start."""
        if rollout.id in self._answers:
            return self._answers[rollout.id].before
        apps = None if PLATFORM in pinned.apps else pinned.apps
        return self._history.wrong(apps, _STEPS_BEFORE, MISROUTED)


def _after(desired: Desired, pinned: Pinned) -> Desired:
    return desired.after(pinned.over(desired))[0]


def trial_of(rollout: Rollout, pinned: Pinned, after: Desired, share: int) -> Trial:
    """Return a rollout for the data path. `after` is the state with its records."""
    updates = {app_id: routing_update(after, app_id) for app_id in sorted(pinned.apps)}
    known = [one for one in updates.values() if isinstance(one, AppUpdate | PlatformUpdate)]
    if not share:
        # Rules that could do harm reach no process of a gateway outside the waves.
        known = [replace(one, rules=None) for one in known]
    return Trial(
        rollout_id=rollout.id,
        step=rollout.progress.step,
        share=share,
        apps=tuple(one for one in known if isinstance(one, AppUpdate)),
        gone=tuple(app_id for app_id, one in updates.items() if one is None),
        platform=next((one for one in known if isinstance(one, PlatformUpdate)), None),
    )
