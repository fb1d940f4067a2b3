"""Connects the sign-in gate to a data plane."""

from functools import cache, partial
from typing import TYPE_CHECKING, Final

from smartgw.proxy.worker.data_plane import LocalDataPlane
from smartgw.proxy.worker.topics import Event, Rpc

if TYPE_CHECKING:
    from smartgw.proxy.plugins.plugin import Plugin

CLAIM_CODE: Final = Rpc[str, bool]("claim sign-in code")
"""Marks a code as used in all of a gateway's workers. Returns whether this is its first use."""
DENIED: Final = Event[dict[str, str]]("sign-in denied")
"""The audit fields of a visitor whom a rule has rejected."""


def install(plane: LocalDataPlane) -> None:
    """Provide the gate, which is loaded when the first request needs it."""

    @cache
    def gate() -> "Plugin":
        from smartgw.features.sign_in.data.gate import Gate
        from smartgw.features.sign_in.data.sessions import Sessions

        sessions = Sessions(plane, partial(plane.control.call, CLAIM_CODE))
        plane.extensions.append(sessions)
        return Gate(plane.proxy, sessions)

    plane.proxy.filters.sign_in_gate = gate
