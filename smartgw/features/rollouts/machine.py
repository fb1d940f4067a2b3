"""The rollout state machine, which turns events into progress.

Only the current wave can fail. A rollout completes only after every gateway acknowledges it.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from smartgw.features.rollouts.data.traffic import VariantCount, is_worse
from smartgw.features.rollouts.records import (
    ABORTED_BY,
    RolloutProgress,
    RolloutState,
    WaveMember,
    WaveStatus,
)
from smartgw.features.rollouts.strategy import ALL, Strategy, shares_by_wave

_EVALUATED_STATES: Final = (RolloutState.RUNNING, RolloutState.PAUSED)
_MAX_APPROVERS: Final = 20


class ActionRejected(Exception):
    """An operator action is invalid in the current state. `reason` is the 409 error code."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


def initial_progress(
    rollout_id: str, strategy: Strategy, gateways: Collection[str], generation: int, now: float
) -> RolloutProgress:
    """Return the initial progress of a rollout that has not started."""
    waves = shares_by_wave(rollout_id, strategy, gateways)
    members = {
        name: WaveMember(shares=(0, *(wave[name] for wave in waves))) for name in sorted(gateways)
    }
    return RolloutProgress(waves=len(waves), generation=generation, since=now, members=members)


def is_pause_over(strategy: Strategy, progress: RolloutProgress, now: float) -> bool:
    """Return whether a rollout has been paused for `promote_after` seconds."""
    if progress.state is not RolloutState.PAUSED or strategy.promote_after is None:
        return False
    return now - progress.since >= strategy.promote_after


class RolloutMachine:
    """Applies a batch of events to a rollout, and exposes the result as `progress`.

    `generation` is the shared state's generation, and `now` is in Unix seconds.
    """

    def __init__(
        self, strategy: Strategy, progress: RolloutProgress, generation: int, now: float
    ) -> None:
        self.progress = progress
        self._strategy = strategy
        self._generation = generation
        self._now = now

    # ---- operators ----

    def perform(self, perform: str, actor: str, author: str) -> None:
        """Perform an operator action. Start and abort are idempotent. Raises ActionRejected."""
        state = self.progress.state
        if state.is_terminal:
            raise ActionRejected("rollout_finished", f"the rollout has already finished: {state}")
        match perform, state:
            case "approve", _:
                self._approve(actor, author)
            case "start", RolloutState.WAITING:
                self._start()
            case "promote", RolloutState.PAUSED:
                self._start_next_wave()
            case "promote", _:
                raise ActionRejected(
                    "wave_in_progress",
                    f"only a paused rollout can be promoted; its state is {state}",
                )
            case "retry", RolloutState.STOPPED:
                self._set(why="")
                self._start_step(RolloutState.RUNNING, self._failed(self.progress.members))
            case "retry", _:
                raise ActionRejected(
                    "not_stopped", f"only a stopped rollout can be retried; its state is {state}"
                )
            case "abort", _ if not state.is_reverted:
                self.roll_back("; ".join(filter(None, (self.progress.why, ABORTED_BY + actor))))

    def _approve(self, actor: str, author: str) -> None:
        if actor == author:
            raise ActionRejected(
                "self_approval", "a change must be approved by someone other than its author"
            )
        approvers = tuple(dict.fromkeys((*self.progress.approved_by, actor)))
        self._set(approved_by=approvers[:_MAX_APPROVERS])

    def _start(self) -> None:
        approvals, required = len(self.progress.approved_by), self._strategy.approvals
        if approvals < required:
            raise ActionRejected(
                "not_approved", f"the rollout has {approvals} of {required} approvals"
            )
        self._set(generation=self._generation + 1)
        self._start_next_wave()

    # ---- gateways ----

    def record_answers(
        self, answers: Mapping[str, WaveStatus], refusals: Mapping[str, str]
    ) -> None:
        """Record gateway responses and rejection reasons. Gateways in later waves are ignored."""
        if not self.progress.state.is_terminal:
            self._set_answers(
                {name: answers[name] for name in self._notified_gateways() if name in answers}
            )
            self._evaluate(refusals)

    def join(self, gateway: str) -> None:
        """Add a new gateway to the last wave."""
        progress = self.progress
        if gateway in progress.members or progress.state.is_terminal or progress.state.is_reverted:
            return
        answer = WaveStatus.PENDING if progress.wave == progress.waves else WaveStatus.NOT_STARTED
        member = WaveMember(shares=(*[0] * progress.waves, ALL), answer=answer, joined=self._now)
        self._set(members={**progress.members, gateway: member})

    def leave(self, gateway: str) -> None:
        """Remove a gateway that has left the fleet."""
        if not self.progress.state.is_terminal:
            members = self.progress.members.items()
            self._set(members={name: member for name, member in members if name != gateway})
            self._evaluate({})

    def compare(self, new: VariantCount, old: VariantCount) -> None:
        """Fail the wave if too many requests failed under the new rules."""
        enough = new.requests >= self._strategy.min_requests
        if self.progress.state in _EVALUATED_STATES and enough and is_worse(new, old):
            self._fail(
                f"{new.wrong:,} of {new.requests:,} requests failed under the new rules, compared "
                f"with {old.wrong:,} of {old.requests:,} under the old rules"
            )

    # ---- time ----

    def expire(self) -> None:
        """Mark gateways as silent if they have not responded in time."""
        progress = self.progress
        timed_out = {
            name: WaveStatus.SILENT
            for name, member in progress.members.items()
            if member.answer is WaveStatus.PENDING
            or (member.answer is WaveStatus.REFUSED and progress.state.is_reverted)
            if self._now - max(progress.since, member.joined) >= self._strategy.ack_timeout
        }
        self.record_answers(timed_out, {})

    def promote_if_due(self, requests: int) -> None:
        """Start the next wave once the pause is over and this wave has handled enough requests.

        Args:
            requests: The number of requests under the new rules in the current wave.
        """
        due = is_pause_over(self._strategy, self.progress, self._now)
        if due and requests >= self._strategy.min_requests:
            self._start_next_wave()

    # ---- transitions ----

    def _evaluate(self, refusals: Mapping[str, str]) -> None:
        progress = self.progress
        answers = {member.answer for member in progress.members.values()}
        if progress.state is RolloutState.ROLLING_BACK:
            if not answers & {WaveStatus.PENDING, WaveStatus.REFUSED}:
                self._enter(RolloutState.ROLLED_BACK)
        elif progress.state in _EVALUATED_STATES:
            wave = self._wave()
            failed = self._failed(wave)
            if self._too_many_failures(len(failed), len(wave)):
                self._fail(self._failure_reason(failed, refusals))
            elif progress.wave == progress.waves:
                if answers <= {WaveStatus.ACKED}:
                    self._enter(RolloutState.COMPLETE)
            elif all(progress.members[name].answer is not WaveStatus.PENDING for name in wave):
                self._enter(RolloutState.PAUSED)

    def _too_many_failures(self, failed: int, total: int) -> bool:
        max_failures, share = self._strategy.max_failures, self._strategy.max_failure_percent
        return failed > max_failures or (share is not None and 100 * failed > share * total)

    def _failure_reason(self, failed: list[str], refusals: Mapping[str, str]) -> str:
        first, *others = failed
        text = f"{first} did not report for {self._strategy.ack_timeout:g} s"
        if self.progress.members[first].answer is WaveStatus.REFUSED:
            text = f"{first} rejected the change: {refusals.get(first, 'see its log')}"
        return f"{text}; {len(others)} more failed" if others else text

    def _fail(self, reason: str) -> None:
        if self._strategy.on_failure == "stop":
            self.stop(reason)
        else:
            self.roll_back(reason)

    def stop(self, reason: str) -> None:
        """Leave the gateways as they are until an operator retries or aborts."""
        self._set(why=reason)
        self._enter(RolloutState.STOPPED)

    def roll_back(self, reason: str) -> None:
        """Revert every gateway that received the new rules to the old ones."""
        if self.progress.wave:
            self._set(generation=self._generation + 1)
        self._set(why=reason)
        self._start_step(RolloutState.ROLLING_BACK, self._notified_gateways())

    def _start_next_wave(self) -> None:
        self._set(wave=self.progress.wave + 1)
        self._start_step(RolloutState.RUNNING, self._wave())

    def _start_step(self, state: RolloutState, gateways: Iterable[str]) -> None:
        self._set(state=state, step=self.progress.step + 1, since=self._now)
        self._set_answers(dict.fromkeys(gateways, WaveStatus.PENDING))
        self._evaluate({})

    def _enter(self, state: RolloutState) -> None:
        if state is not self.progress.state:
            self._set(state=state, since=self._now)

    def _set_answers(self, answers: Mapping[str, WaveStatus]) -> None:
        members = self.progress.members
        changed = {
            name: members[name].model_copy(update={"answer": answer})
            for name, answer in answers.items()
            if answer is not members[name].answer
        }
        self._set(members=members | changed)

    def _set(self, **changed: object) -> None:
        self.progress = self.progress.model_copy(update=changed)

    def _wave(self) -> list[str]:
        progress = self.progress
        return [name for name, member in progress.members.items() if member.is_in(progress.wave)]

    def _notified_gateways(self) -> list[str]:
        members = self.progress.members.items()
        return [name for name, member in members if member.answer is not WaveStatus.NOT_STARTED]

    def _failed(self, gateways: Iterable[str]) -> list[str]:
        return [name for name in gateways if self.progress.members[name].answer.failed]
