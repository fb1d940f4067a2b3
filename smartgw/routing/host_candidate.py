"""What the load balancer knows about a host."""

from typing import Final, NamedTuple

from smartgw.routing.host_score import HostFault, HostScore

_MAX_SCORED_APPS: Final = 4_096


class HostResult(NamedTuple):
    """How a request has ended at a host or an upstream URL. See `HostScore.record`."""

    host_id: str
    address: str
    app_id: str
    fault: HostFault | None
    seconds: float
    client: str


class HostCandidate:
    """The load and health of a host.

    This is a base class instead of a protocol, so that compiled code reads its fields directly.

    Attributes:
        outstanding: requests and upgraded connections in progress. The router increments it.
        weight: the host's share of traffic.
        suspect: a recent connection failed. The host is chosen last until it is verified again.
        scores: how well the host serves each app that has other hosts too.
    """

    __slots__ = ("outstanding", "scores", "suspect", "weight")

    def __init__(self) -> None:
        self.outstanding = 0
        self.weight = 1
        self.suspect = False
        self.scores: dict[str, HostScore] = {}

    def score_for(self, app_id: str) -> HostScore:
        """Return the host's score for an app, creating it on first use."""
        score = self.scores.get(app_id)
        if score is None:
            if len(self.scores) >= _MAX_SCORED_APPS:
                del self.scores[next(iter(self.scores))]
            score = self.scores[app_id] = HostScore()
        return score

    def is_failing(self, app_id: str, client: str) -> bool:
        """Return whether the host's score speaks against sending it a request of this client."""
        score = self.scores.get(app_id)
        return score is not None and score.is_avoided_by(client)
