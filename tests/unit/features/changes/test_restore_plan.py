"""What a restore plans to write, and when it needs --force."""

from dataclasses import replace

import pytest

from smartgw.features.apps.records import App
from smartgw.features.changes.backup.archive import Backup, BackupError, BucketSnapshot
from smartgw.features.changes.backup.client import DamagedBucket
from smartgw.features.changes.backup.plan import ForceReason, Sources, Target, make_plan
from smartgw.features.credentials.tokens.records import ApiToken
from smartgw.features.kinds import load_kinds
from smartgw.state.buckets import RESTORE_KEY, BucketKind
from smartgw.state.config_state import KeyValueEntry
from smartgw.state.kinds import encode, key_of

load_kinds()  # the table of cases encodes records on import

STATE = BucketKind.STATE
ON_GATEWAY = ForceReason.CHANGES_ONLY_ON_GATEWAY
IN_BUCKET = ForceReason.CHANGES_ONLY_IN_BUCKET
LIVE_DATA = ForceReason.LIVE_DATA


def apps(*app_ids: str) -> BucketSnapshot:
    """Return a state whose apps were written in this order, one second apart."""
    entries = [
        KeyValueEntry(key_of(app), encode(app), revision, float(revision))
        for revision, app in enumerate(map(App, app_ids), start=1)
    ]
    return BucketSnapshot({entry.key: entry for entry in entries}, len(entries))


def interrupted(marker: bytes) -> BucketSnapshot:
    return BucketSnapshot({RESTORE_KEY: KeyValueEntry(RESTORE_KEY, marker, 9, 9.0)})


ONE = apps("shop")
TWO = apps("shop", "wiki")


def from_file(file: BucketSnapshot, live: BucketSnapshot | None, served: BucketSnapshot) -> Sources:
    backup = Backup(0.0, {STATE: file})
    target = Target(STATE, live, source=file)
    return Sources(target, backup, from_gateway=False, served=served, remnants={})


def repair(copy: BucketSnapshot, readable: BucketSnapshot, *, is_forked: bool) -> Sources:
    damage = DamagedBucket("state", readable.records, is_forked=is_forked)
    target = Target(STATE, BucketSnapshot({}), damage, copy, is_repair=True)
    return Sources(target, None, from_gateway=True, served=copy, remnants=readable.records)


# The sources, the numbers of records to add and to delete, and the reasons for --force.
CASES: dict[str, tuple[Sources, tuple[int, int] | None, list[ForceReason]]] = {
    "up to date": (from_file(TWO, TWO, TWO), None, []),
    "lost bucket": (from_file(TWO, None, TWO), (2, 0), []),
    "deletes a live app": (from_file(ONE, TWO, TWO), (0, 1), [LIVE_DATA]),
    "adds to a live state": (from_file(TWO, ONE, ONE), (1, 0), [LIVE_DATA]),
    "file older than the copy": (from_file(ONE, None, TWO), (1, 0), [ON_GATEWAY]),
    "interrupted restore of a file": (from_file(ONE, interrupted(b"{}"), TWO), (1, 0), []),
    "interrupted restore of a copy": (
        from_file(ONE, interrupted(b'{"from_gateway":true}'), TWO),
        (1, 0),
        [ON_GATEWAY],
    ),
    "repair keeps later writes": (repair(ONE, TWO, is_forked=False), (1, 0), []),
    "repair of a fork drops them": (repair(ONE, TWO, is_forked=True), (1, 0), [IN_BUCKET]),
    "both have changes": (
        replace(from_file(ONE, None, TWO), remnants=apps("shop", "wiki", "blog").records),
        (1, 0),
        [ON_GATEWAY, IN_BUCKET],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_plan_lists_its_writes_and_its_reasons_for_force(case: str) -> None:
    sources, counts, reasons = CASES[case]
    plan = make_plan(sources, now=100.0)
    assert (plan.counts and (plan.counts.add, plan.counts.delete)) == counts
    assert plan.force_reasons == reasons
    assert plan.error is None


def test_a_state_that_cannot_be_reviewed_is_not_restored() -> None:
    error = BackupError("cannot read the bucket")
    sources = replace(from_file(ONE, interrupted(b'{"from_gateway":true}'), ONE), remnants=error)
    assert make_plan(sources, now=100.0).error is error


def test_the_plan_names_a_token_that_it_deletes() -> None:
    token = ApiToken(id="t", name="ci", digest="0" * 64)
    entry = KeyValueEntry(token.key, encode(token), 2, 2.0)
    live = BucketSnapshot({**ONE.records, token.key: entry}, 2)
    plan = make_plan(from_file(ONE, live, live), now=100.0)
    assert [effect.message for effect in plan.review.effects] == ["API token ci is deleted"]
