"""The history that each format has stored opens whole."""

import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest

from smartgw.features.status.outages.reader import Found, combine
from smartgw.features.status.outages.records import Selection
from smartgw.features.status.outages.store import OutageStore
from smartgw.features.tenants.former import FormerTenants
from tests.support.release.golden import GOLDEN

EVERYTHING = Selection(since=0, until=2**32)


def opened(path: Path) -> Found:
    with closing(OutageStore(path)) as store:
        store.open("east/gw-1", time.time())
        return combine({"east/gw-1": store.find(EVERYTHING)}, EVERYTHING, FormerTenants({}), 2**32)


@pytest.mark.parametrize("release", ["0.2.0-3", "0.3.0"])
def test_outages_that_have_their_own_counts(release: str, tmp_path: Path) -> None:
    path = Path(shutil.copy(GOLDEN / release / "machine/data/gateway/outages.db", tmp_path))
    with closing(sqlite3.connect(path)) as database:
        query = "SELECT start, app_id, reason, message, failed FROM outages WHERE app_id != ''"
        stored = sorted(database.execute(query))
    found = opened(path)
    assert stored == sorted(
        (outage.start, outage.app_id, outage.reason, outage.message, requests.failed)
        for outage, _, requests, _ in found.outages
        if outage.app_id
    )
    assert found.requests.failed == sum(row[-1] for row in stored) > 0


def test_outages_that_follow_from_counts(tmp_path: Path) -> None:
    found = opened(Path(shutil.copy(GOLDEN / "outages-0.3.0.db", tmp_path)))
    began = found.recorded_since
    assert [
        (outage.start - began, outage.end - began, outage.state, outage.reason, *requests)
        for outage, _, requests, _ in found.outages
    ] == [
        (800, 830, "down", "fixed_error", 0, 29, 0),
        (585, 639, "down", "requests_failing", 0, 0, 40),
        (100, 249, "down", "requests_failing", 0, 300, 0),
    ]
    assert found.requests[1:] == (330, 40)


def test_the_lifetime_of_a_deleted_app(tmp_path: Path) -> None:
    """This is the history above, after its app was deleted at 1,000 seconds."""
    path = Path(shutil.copy(GOLDEN / "outages-0.3.0-2.db", tmp_path))
    with closing(OutageStore(path)) as store:
        began = store.open("east/gw-1", time.time()).recorded_since
        history = store.find(Selection(since=0, until=2**32, app_id="shop"))
    assert list(history.running) == [(began, began + 1000)]
    assert opened(path).requests[1:] == (330, 40)
