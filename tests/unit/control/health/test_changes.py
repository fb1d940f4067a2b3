"""Tests the change reports that gateways exchange."""

from smartgw.control.health.changes import CONTEXT, MAX_CHANGES, ChangeLog, ReportedChange, decode
from smartgw.control.health.heartbeat import CONTEXT as REPORT
from smartgw.control.health.heartbeat import signed, subject_of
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


def test_a_change_arrives() -> None:
    """17.15: only reports signed by the gateway's own cluster are accepted."""
    sent, keys = signed(CONTEXT, change(1, {"limit": 60}).encode(), EAST), [EAST.public_key]
    assert decode(sent, SUBJECT, keys) == change(1, {"limit": 60})
    assert decode(sent, subject_of("east", "gw-2"), keys) is None
    for other in (sent[:-1] + b" ", signed(REPORT, change(1).encode(), EAST), b"", b"x" * 70):
        assert decode(other, SUBJECT, keys) is None
    assert decode(signed(CONTEXT, b"{}", None), SUBJECT, []) is None


def test_changes_are_bounded() -> None:
    """17.15: large records are reported without content, and the oldest changes are evicted."""
    log, told = ChangeLog(), list[bytes]()
    log.tell = told.append
    log.note(change(0, "x" * 70_000))
    (cut,) = log.of_request("r0")
    assert (cut.after, cut.cut) == (None, True)
    assert len(told[0]) < 1000
    for number in range(MAX_CHANGES):
        log.note(change(number + 1, "x" * 20_000))
    found, count = log.find("SHOP", 2)
    assert [one.request_id for one in found] == [f"r{MAX_CHANGES}", f"r{MAX_CHANGES - 1}"]
    assert 300 < count < 500
