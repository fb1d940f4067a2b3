"""What to tell people while too few NATS servers are connected to store a change."""

from dataclasses import dataclass
from typing import Final

FIX_MUST_WAIT: Final = "The fix is a change, so it must wait until changes are no longer blocked."


@dataclass(frozen=True, slots=True, kw_only=True)
class LostQuorum:
    """The explanation that problems and refused changes share.

    Attributes:
        why: The cause, as a clause.
        next: The choices that work without a quorum. A command must end the text.
    """

    why: str
    next: str

    def facts(self) -> dict[str, str]:
        """Return the facts of the problem `changes_blocked`."""
        effect = "Running gateways keep serving traffic, but all changes are rejected."
        return {"why": self.why, "effect": effect, "next": self.next}


TOO_FEW_SERVERS: Final = LostQuorum(
    why="too few NATS servers are connected",
    next="Wait for the other servers to return, or restore the connection to them. To take over "
    "without them, see docs/reference/problems.md#changes_blocked.",
)
"""For a gateway that does not know which machines are down, as in a manual setup."""
FOR_TENANTS: Final = LostQuorum(
    why="too few of the installation's machines are connected",
    next="Wait for the machines to return, and contact support if this lasts.",
)
