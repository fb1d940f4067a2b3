"""Tests the change reports that gateways exchange."""

import pytest

from smartgw.base.permissions import Permissions
from smartgw.control.health.changes import (
    CONTEXT,
    ChangeFeed,
    ReportedChange,
    decode,
)
from smartgw.control.health.heartbeat import CONTEXT as REPORT
from smartgw.control.health.heartbeat import sign_message, subject_of
from smartgw.features.changes.history import MAX_CHANGES, MAX_RETAINED_BYTES, ChangeLog
from smartgw.state.config_state import ConfigState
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


def log_of(*changes):
    """Return a log with a change for each set of fields, one per second."""
    log = ChangeLog()
    for number, fields in enumerate(changes):
        log.append(change(number).model_copy(update={"time": float(number), **fields}), 1)
    return log


def test_many_quiet_tenants_leave_room_for_new_changes():
    imported = ({"tenants": (f"t{number}",)} for number in range(MAX_CHANGES))
    log = log_of(*imported, *[{"tenants": ("acme",)}] * 20)
    assert log.find("", 1, tenant="acme")[1] == 20


def test_a_deleted_tenants_changes_stay_hidden_when_the_log_is_full():
    log = log_of({"tenants": ("acme",)}, {"deleted_tenants": ("acme",)}, *[{}] * MAX_CHANGES)
    assert log.find("", 1, permissions=Permissions(frozenset({"acme"})))[1] == 0


def test_a_restore_supersedes_the_changes_since_its_backup():
    def statuses(*changes):
        log = log_of(*changes)
        found = log.find("", MAX_CHANGES, tenant="acme")[0][::-1]
        return [log.outcomes().of(entry, ConfigState())[0] for entry in found]

    first, rollback = ({"tenants": ("acme",), "generation": number} for number in (1, 2))
    changes = (first, {**rollback, "undoes": 1}, {"restores": 0.5})
    assert statuses(*changes) == ["applied", "superseded"]
    assert statuses(*changes, {"restores": 1.5}) == ["undone", "applied"]
    assert statuses(*changes, *[{}] * MAX_CHANGES) == ["applied"]
