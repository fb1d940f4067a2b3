"""Where a request for `shop` goes first at a gateway of c1. The directory assigns it to c2."""

from dataclasses import replace

import pytest

from smartgw.base.errors import Reason
from smartgw.routing.app_config import AppConfig
from smartgw.routing.clusters.placement import ANYWHERE, HERE, Place, place
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import ClusterList
from tests.support.in_process.scripted_router import Scenario, Script, view_owned_by

LISTED = view_owned_by("c2")
assert LISTED.clusters is not None
NO_AFFINITY = ClusterView(Mode.FRESH, "c1", ClusterList(LISTED.clusters.clusters, affinity=False))
ALONE = ClusterView(Mode.NONE, "c1")
UNKNOWN = ClusterView(Mode.UNKNOWN, "c1")
EMPTY = ClusterView(Mode.UNKNOWN, "c1", ClusterList(()))
MOVING = AppConfig(owner="c1", owner_epoch=1, moving_to="c2")

type Answer = Place | Reason | str


def answer(where: Place) -> Answer:
    return where.refusal or where.peer or where


@pytest.mark.parametrize(
    ("view", "config", "read", "write"),
    [
        (ALONE, AppConfig(), HERE, HERE),
        (view_owned_by("c1"), AppConfig(), HERE, HERE),
        (LISTED, AppConfig(), "c2", "c2"),
        (LISTED, AppConfig(owner_epoch=2), "c2", "c2"),
        (LISTED, AppConfig(owner="c1"), HERE, HERE),
        (LISTED, AppConfig(owner="any"), ANYWHERE, ANYWHERE),
        (LISTED, AppConfig(owner="gone"), HERE, Reason.OWNER_UNLISTED),
        (LISTED, MOVING, HERE, Reason.APP_MOVING),
        (LISTED, replace(MOVING, owner="any"), ANYWHERE, Reason.APP_MOVING),
        (LISTED, replace(MOVING, owner="gone"), HERE, Reason.APP_MOVING),
        (NO_AFFINITY, AppConfig(), HERE, HERE),
        (NO_AFFINITY, AppConfig(owner="c2"), "c2", "c2"),
        (UNKNOWN, AppConfig(), HERE, Reason.OWNER_UNLISTED),
        (UNKNOWN, AppConfig(owner="c1"), HERE, HERE),
        (UNKNOWN, AppConfig(owner="any"), ANYWHERE, ANYWHERE),
        (EMPTY, AppConfig(), HERE, HERE),
        (EMPTY, AppConfig(owner_epoch=2), HERE, Reason.OWNER_UNLISTED),
    ],
)
def test_a_clients_request(
    view: ClusterView, config: AppConfig, read: Answer, write: Answer
) -> None:
    assert answer(place(view, "shop", config, is_write=False)) == read
    assert answer(place(view, "shop", config, is_write=True)) == write


@pytest.mark.parametrize(
    ("view", "config", "is_forwarded", "write"),
    [
        # Only after a move can this cluster have stale data.
        (LISTED, AppConfig(), False, HERE),
        (LISTED, AppConfig(owner_epoch=1), False, Reason.OWNER_MISMATCH),
        (LISTED, AppConfig(owner="c1", owner_epoch=2), False, HERE),
        (LISTED, AppConfig(owner="any"), False, ANYWHERE),
        (LISTED, AppConfig(), True, HERE),
        (LISTED, AppConfig(owner="c2"), True, Reason.OWNER_MISMATCH),
        (UNKNOWN, AppConfig(), True, HERE),
        # The sender is one step behind, and that step is not a pin.
        (LISTED, AppConfig(owner_epoch=1), True, Reason.OWNER_MISMATCH),
        (LISTED, MOVING, True, Reason.OWNER_MISMATCH),
    ],
)
def test_a_request_that_cannot_leave_the_cluster(
    view: ClusterView, config: AppConfig, is_forwarded: bool, write: Answer
) -> None:
    token = Script(Scenario(b"POST", forwarded=is_forwarded, sender_epoch=0)).exchange.forward_token
    read_place, write_place = (
        place(view, "shop", config, is_write=is_write, token=token, only_here=not is_forwarded)
        for is_write in (False, True)
    )
    assert answer(read_place) in (HERE, ANYWHERE)
    assert answer(write_place) == write
