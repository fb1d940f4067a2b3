"""Decides which cluster gets a request.

The proxy acts on the answer of `place`, `explain` prints it, and an app's status asks for it.
"""

import re
from typing import Final, NamedTuple

from smartgw.base.errors import Reason
from smartgw.routing.app_config import AppConfig
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.clusters.view import ClusterView
from smartgw_hosts.protocol.ids import ANY_CLUSTER

BEHIND_DETAIL: Final = "this gateway may not have the app's latest owner yet"
STEPS_PER_MOVE: Final = 2
"""How much a whole move or a takeover raises the ownership epoch. A pin raises it by one."""
DRAIN_SECONDS: Final = 5.0
"""How long a move lets running writes finish before it ends them."""
MOVE_SECONDS: Final = 2 * DRAIN_SECONDS
"""The time allowed for a move itself: its drain, and the confirmations of both of its steps."""
_GUARD_REFUSAL: Final = re.compile(rb"; (?:epoch=([0-9]{1,10})|directory=[0-9a-f]+)\Z")


class Place:
    """Where a request goes first. Not a dataclass, because each forwarded request creates one.

    Attributes:
        peer: The other cluster that owns the app, or None if the request begins in this one.
        refusal: Why a write goes nowhere. With `APP_MOVING`, it waits for the move to end.
    """

    def __init__(
        self, peer: str | None = None, refusal: Reason | None = None, detail: str = ""
    ) -> None:
        self.peer = peer
        self.refusal = refusal
        self.detail = detail


HERE: Final = Place()
ANYWHERE: Final = Place()
"""The request has no owner. It begins in this cluster, and any other one may serve it too."""


class DrainedApp(NamedTuple):
    """A moving app that has no more writes in flight.

    Attributes:
        owner_epoch: The ownership epoch of the pause.
        ended_writes: How many writes were ended because they outlasted the drain.
    """

    owner_epoch: int
    ended_writes: int


def guard_epoch(header_value: bytes) -> int | None:
    """Parse the `x-smartgw-owner` header of a 421 response.

    Returns:
        The ownership epoch that the write guard knows, 0 if the guard took the owner from the
        directory, or None if the response is not a write guard's.
    """
    match = _GUARD_REFUSAL.search(header_value)
    return None if match is None else int(match[1] or 0)


def is_behind(config: AppConfig, epoch: int | None) -> bool:
    """Return whether the sender of a forward with this ownership epoch knows a newer record."""
    return epoch is not None and (epoch > config.owner_epoch or config.placement is None)


def is_pinned_in_place(before: AppConfig, after: AppConfig) -> bool:
    """Return whether an app was pinned to the owner that it already had, and nothing else happened.

    The directory cannot tell, because such a pin comes with a change of the directory, which a
    process may apply first.
    """
    if before.moving_to is not None or after.moving_to is not None:
        return False
    is_newly_pinned = before.owner is None and after.owner is not None
    return is_newly_pinned and after.owner_epoch == before.owner_epoch + 1


def _has_missed_move(token: ForwardToken, config: AppConfig) -> bool:
    """Return whether a write was forwarded before a step of a move that this gateway has applied.

    No write is forwarded between the steps of a move. If the app is not moving, a sender that is
    one step behind has therefore missed only a pin.
    """
    missed_steps = config.owner_epoch - (token.owner_epoch or 0)
    is_pinned = config.owner is not None and config.moving_to is None
    return missed_steps >= (STEPS_PER_MOVE if is_pinned else 1)


def place(
    view: ClusterView,
    app_id: str,
    config: AppConfig,
    *,
    is_write: bool,
    token: ForwardToken | None = None,
    only_here: bool = False,
) -> Place:
    """Return where a request for an app's hosts goes first.

    Args:
        token: the token of a forwarded request, which has had its one hop between clusters.
        only_here: no other cluster can serve the request.
    """
    if is_write and (refused := _refused(view, app_id, config, token, only_here)) is not None:
        return refused
    owner = config.owner  # a pin applies even if affinity is off
    if owner == ANY_CLUSTER:
        return ANYWHERE
    if not view.peers or token is not None or only_here:
        return HERE
    if owner is None and (clusters := view.clusters) is not None and clusters.affinity:
        owner = clusters.owner(app_id)
    return Place(owner) if owner is not None and owner in view.peers else HERE


def _refused(
    view: ClusterView, app_id: str, config: AppConfig, token: ForwardToken | None, only_here: bool
) -> Place | None:
    """Return why a write cannot reach the app's owner, or None if it can."""
    owner = None if config.owner == ANY_CLUSTER else config.owner
    is_unpinned_after_move = config.owner is None and config.owner_epoch > 0
    if only_here and is_unpinned_after_move and view.affinity:
        owner = view.owner(app_id)
    # The sender of a forwarded write has chosen this cluster by a current list.
    is_routed_here = token is not None or only_here
    if is_routed_here and owner is not None and owner != view.own_id:
        return Place(None, Reason.OWNER_MISMATCH, f"cluster {owner} owns the app")
    if token is not None and _has_missed_move(token, config):
        detail = "the forwarding gateway has not applied the app's latest move"
        return Place(None, Reason.OWNER_MISMATCH, detail)
    if config.moving_to is not None:
        detail = f"writes are paused while {app_id} moves to {config.moving_to}"
        return Place(None, Reason.APP_MOVING, detail)
    if not only_here and owner is not None and not view.lists(owner):
        detail = f"the app is pinned to cluster {owner}"
    elif config.owner is not None or not view.is_unknown:
        return None
    elif is_unpinned_after_move:
        # Even the last known list may predate the move, and name the former owner.
        detail = "the app has moved, and the directory is unavailable"
    elif not is_routed_here and view.may_belong_elsewhere(app_id):
        detail = "the directory is unavailable, so the owner is unknown"
    else:
        return None
    return Place(None, Reason.OWNER_UNLISTED, detail)
