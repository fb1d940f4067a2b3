"""Only a move changes the owner of an existing app."""

from dataclasses import replace

import pytest

from smartgw.features.apps.placement import (
    check_known,
    check_placement,
    check_same_owner,
    keep_placement,
    owner_notice,
)
from smartgw.features.apps.records import App, app_key
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import BY_GATEWAY, ChangeRefused, Intent
from tests.support.in_process.scripted_router import view_owned_by

UNPINNED = App("shop")
PINNED = App("shop", owner="c1", owner_epoch=2)
MOVING = replace(PINNED, owner_epoch=3, moving_to="c2")


def write(before: App | None, after: App | None, intent: Intent = BY_GATEWAY) -> None:
    key = app_key("shop")
    state, _ = ConfigState().with_change({key: before})
    check_placement(view_owned_by("c2"), state, {key: after}, intent)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (None, UNPINNED),
        (None, App("shop", owner="any")),
        (None, App("shop", owner="c2")),
        (MOVING, replace(MOVING, policy="staff")),
        (PINNED, None),
    ],
)
def test_a_write_that_keeps_the_placement_is_accepted(
    before: App | None, after: App | None
) -> None:
    write(before, after)


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        (UNPINNED, App("shop", owner="c2"), "is not pinned.* apps move shop --to c2$"),
        (PINNED, replace(PINNED, owner=None), 'has the owner "c1".* apps move shop --unpin$'),
        (PINNED, replace(PINNED, owner_epoch=0), "apps move shop --to CLUSTER$"),
        (MOVING, replace(MOVING, moving_to=None), "only a move"),
        (MOVING, None, "cannot be deleted while it is moving"),
    ],
)
def test_any_other_write_needs_a_move(before: App, after: App | None, message: str) -> None:
    write(before, after, Intent(None, moves_apps=True))
    with pytest.raises(ChangeRefused, match=message) as refused:
        write(before, after)
    assert refused.value.reason == "needs_move"


def test_a_new_app_can_be_pinned_only_to_a_known_cluster() -> None:
    with pytest.raises(ChangeRefused, match="Known clusters: c1, c2") as refused:
        write(None, App("shop", owner="c9"))
    assert refused.value.reason == "unknown_cluster"
    assert refused.value.extra_fields == {"clusters": ["c1", "c2"]}
    check_known(ClusterView(Mode.NONE, "c1"), "c1")
    with pytest.raises(ChangeRefused, match="directory is unavailable") as refused:
        check_known(ClusterView(Mode.UNKNOWN, "c1"), "c1")
    assert refused.value.reason == "directory_unknown"


def test_a_replaced_app_keeps_its_placement() -> None:
    requested = App("shop", owner="c3")
    assert keep_placement(requested, None, sets_owner=True) == requested
    assert keep_placement(requested, MOVING, sets_owner=False) == MOVING
    assert keep_placement(requested, MOVING, sets_owner=True) == replace(MOVING, owner="c3")


@pytest.mark.parametrize("current", [UNPINNED, MOVING])
def test_a_deleted_app_cannot_replace_one_with_another_owner(current: App) -> None:
    check_same_owner(PINNED, PINNED)
    with pytest.raises(ChangeRefused, match="Another app is now named") as refused:
        check_same_owner(PINNED, current)
    assert refused.value.reason == "needs_move"


def test_the_notice_about_an_owner_belongs_to_its_app() -> None:
    notice = owner_notice(UNPINNED)
    assert (notice.key, notice.code) == (app_key("shop"), "notice")
    assert notice.message.endswith("smartgw apps move shop --to CLUSTER")
