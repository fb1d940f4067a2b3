"""Tests the change reports that gateways exchange."""

import pytest

from smartgw.control.health.changes import (
    CONTEXT,
    ChangeFeed,
    ReportedChange,
    decode,
)
from smartgw.control.health.heartbeat import CONTEXT as REPORT
from smartgw.control.health.heartbeat import sign_message, subject_of
from smartgw.features.changes.history import MAX_CHANGES, MAX_RETAINED_BYTES, ChangeLog
from tests.support.problems.report import EAST, SUBJECT


def change(number: int, after: object = None) -> ReportedChange:
    """Build a change reported by gw-1 in cluster east."""
    return ReportedChange(
        gateway="gw-1",
        cluster="east",
        time=1.0,
        request_id=f"r{number}",
        author="deploy",
        action="app.replace",
        subject="shop",
        after=after,
    )


def test_change_report_is_verified() -> None:
    """Only reports signed by the gateway's own cluster are accepted."""
    sent, keys = sign_message(CONTEXT, change(1, {"limit": 60}).encode(), EAST), [EAST.public_key]
    assert decode(sent, SUBJECT, keys) == change(1, {"limit": 60})
    assert decode(sent, subject_of("east", "gw-2"), keys) is None
    for other in (sent[:-1] + b" ", sign_message(REPORT, change(1).encode(), EAST), b"", b"x" * 70):
        assert decode(other, SUBJECT, keys) is None
    assert decode(sign_message(CONTEXT, b"{}", None), SUBJECT, []) is None


def test_changes_are_bounded() -> None:
    """Large records are reported without content, and the oldest changes are evicted."""
    log, published = ChangeLog(), list[bytes]()
    feed = ChangeFeed()
    feed.on_change.append(log.append)
    feed.publish = published.append
    feed.record(change(0, "x" * 70_000))
    (truncated,) = log.for_request("r0")
    assert (truncated.after, truncated.cut) == (None, True)
    assert len(published[0]) < 1000
    for number in range(MAX_CHANGES):
        feed.record(change(number + 1, "x" * 20_000))
    found, count = log.find("SHOP", 2)
    assert [entry.request_id for entry in found] == [f"r{MAX_CHANGES}", f"r{MAX_CHANGES - 1}"]
    assert 300 < count < 500


@pytest.mark.parametrize(("count", "size"), [(MAX_CHANGES, 1), (100, MAX_RETAINED_BYTES // 50)])
def test_a_busy_tenant_evicts_only_its_own_changes(count: int, size: int) -> None:
    log = ChangeLog()
    for number, tenants in enumerate([(), ("quiet",), *[("busy",)] * count]):
        entry = ReportedChange(
            gateway="gw-1",
            cluster="c1",
            time=1.0,
            request_id=f"r{number}",
            author="ci",
            action="write",
            subject="app",
            tenants=tenants,
        )
        log.append(entry, size)
    retained = [bool(log.for_request(f"r{number}")) for number in (0, 1, 2, count + 1)]
    assert retained == [True, True, False, True]
