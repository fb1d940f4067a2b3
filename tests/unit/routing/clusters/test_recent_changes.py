"""What a gateway tells another one about the changes that it has missed."""

from smartgw.routing.clusters.recent_changes import (
    MAX_MISSED_APPS,
    MAX_RECENT_APPS,
    MissedChanges,
    RecentChanges,
    decode_missed_changes,
)

RECENT = RecentChanges().with_change(5, None).with_change(7, ["wiki"]).with_change(9, [])


def test_an_answer_names_only_the_apps_that_were_restricted_since():
    assert RECENT.since(9) == RECENT.since(12) == MissedChanges()
    assert RECENT.since(7) == MissedChanges(9)
    missed = RECENT.since(5)
    assert (missed.generation, missed.restricts("wiki"), missed.restricts("blog")) == (
        9,
        True,
        False,
    )
    assert decode_missed_changes(missed.encode()) == missed
    assert decode_missed_changes(missed.encode()[:-1]) is None


def test_what_is_no_longer_remembered_may_have_restricted_any_app():
    assert RECENT.since(4).restricts("blog")
    full = RECENT.with_change(10, [f"app-{number}" for number in range(MAX_RECENT_APPS)])
    assert (full.since(6).all_apps, full.since(7).all_apps) == (True, False)
    many = MissedChanges(3, frozenset(number.to_bytes(8) for number in range(MAX_MISSED_APPS)))
    assert many.merged_with(RECENT.since(5)) == MissedChanges(9, all_apps=True)
