"""Remembers the limits that model servers have reported for the output cap (contract 14.14).

A call that stores a response cannot be sent again, so its cap has to fit the first time. Other
calls save a round trip.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from smartgw.features.metering.data.cap_refusal import ReportedLimits, with_newer_field
from smartgw.features.metering.data.plan import CallPlan, with_reserved_cap
from smartgw.routing.access_policy import TokenWeights

MAX_ENTRIES: Final = 16_384
LIFETIME_SECONDS: Final = 3_600.0
"""How long limits are used, because a server may restart with a larger context."""


class CapKey(NamedTuple):
    """One caller's use of a model at a deployment.

    Servers quote parts of a call in their errors, so a caller can forge a limit. The key includes
    the caller, so that a forged limit shortens only that caller's answers.
    """

    tenant: str
    app_id: str
    caller: str | bytes
    deployed_app_id: str
    deployment_id: str
    model: str


@dataclass(frozen=True, slots=True)
class KnownLimits:
    """What the last rejection of a cap revealed.

    Attributes:
        reported: the limits in the server's errors.
        fingerprint: identifies the rejected call if the gateway could not send it again.
        cap: the corrected cap, for when the client repeats that call.
        expires: monotonic time in seconds.
    """

    reported: ReportedLimits
    fingerprint: int | None
    cap: int
    expires: float


class CapLimits:
    """The limits that one process has learned. The oldest entries are evicted first."""

    def __init__(self) -> None:
        self._known: dict[CapKey, KnownLimits] = {}

    def get(self, key: CapKey, now: float) -> KnownLimits | None:
        known = self._known.get(key)
        return known if known is not None and now < known.expires else None

    def learn(
        self,
        key: CapKey,
        reported: ReportedLimits,
        *,
        fingerprint: int | None,
        cap: int,
        now: float,
    ) -> None:
        """Add the limits in an error to those of earlier errors."""
        before = self.get(key, now)
        if before is not None:
            reported = ReportedLimits(
                context=reported.context or before.reported.context,
                output=reported.output or before.reported.output,
                newer_field=reported.newer_field or before.reported.newer_field,
            )
        self._known.pop(key, None)
        self._known[key] = KnownLimits(reported, fingerprint, cap, now + LIFETIME_SECONDS)
        if len(self._known) > MAX_ENTRIES:
            del self._known[next(iter(self._known))]


def fit_limits(
    plan: CallPlan,
    known: KnownLimits,
    weights: TokenWeights,
    *,
    fingerprint: int | None,
    has_history: bool,
    is_chat: bool,
) -> CallPlan:
    """Return a plan whose cap the server is expected to accept. The cap is never raised.

    Args:
        plan: a plan with the gateway's cap.
        fingerprint: identifies a call that is sent at most once, None for other calls.
        has_history: the server adds earlier turns to the prompt.
        is_chat: the call's format has both `max_tokens` and `max_completion_tokens`.
    """
    cap = plan.cap
    assert cap is not None
    reported = known.reported
    if reported.newer_field and is_chat:
        plan = with_newer_field(plan)
    cap = min(cap, reported.output or cap)
    if fingerprint is not None and fingerprint == known.fingerprint:
        cap = min(cap, known.cap)
    elif reported.context and fingerprint is not None:
        cap = min(cap, _cautious_cap(reported.context, plan.prompt, has_history=has_history))
    elif reported.context and plan.prompt <= reported.context // 8:
        # The estimate of a longer prompt wastes too much room, so the server's count is awaited.
        cap = min(cap, reported.context - plan.prompt)
    return with_reserved_cap(plan, max(cap, plan.min_cap), weights)


def _cautious_cap(context: int, estimated_prompt: int, *, has_history: bool) -> int:
    """Return a cap that very likely fits. A prompt's estimate is about twice its real length."""
    room = max(context - estimated_prompt, (context - estimated_prompt // 2) // 2, context // 16)
    return room // 2 if has_history else room
