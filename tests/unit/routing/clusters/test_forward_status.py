"""Tests the status header on responses to forwarded requests."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.routing.clusters.forward_status import NO_FORWARD_STATUS, ForwardStatus, line, parse

_NAME = b"x-smartgw-answer: "


@given(
    st.sampled_from([reason for reason in Reason if ERROR_SPECS[reason].status in (502, 503, 504)]),
    st.sampled_from((b"none", b"partial", b"full")),
    st.none() | st.sampled_from(("none", "0123456789abcdef")),
)
def test_failure_round_trips(reason: Reason, sent: bytes, directory_hash: str | None) -> None:
    """A gateway's 502, 503 and 504 are tagged, as is a differing directory."""
    status = ERROR_SPECS[reason].status
    header = line(reason, status, sent, directory_hash)
    assert header is not None
    assert parse(header.removeprefix(_NAME), status) == ForwardStatus(
        reason, sent, directory_hash is not None
    )


@pytest.mark.parametrize("reason", [Reason.RESERVED_PATH, Reason.BAD_REQUEST])
@pytest.mark.parametrize("directory_hash", [None, "0123456789abcdef"])
def test_a_rejection_is_not_a_failure(reason: Reason, directory_hash: str | None) -> None:
    status = ERROR_SPECS[reason].status
    header = line(reason, status, b"none", directory_hash)
    assert header is not None
    assert parse(header.removeprefix(_NAME), status) == ForwardStatus(
        None, b"", directory_hash is not None, rejected=True
    )


@pytest.mark.parametrize("status", [404, 500])
def test_other_responses_are_not_tagged(status: int) -> None:
    assert line(None, status, b"none", None) is None
    assert line(None, status, b"none", "0123456789abcdef") == _NAME + b"directory=0123456789abcdef"


def test_the_apps_own_503_is_not_tagged() -> None:
    """Only failures that the gateway generates are tagged."""
    assert line(None, 503, b"full", None) is None
    assert parse(None, 503) == NO_FORWARD_STATUS


def test_unknown_reason_is_still_a_failure() -> None:
    """An unknown reason is still a failure, since clusters may run different versions."""
    value = b"failed=of_tomorrow; sent=none"
    assert parse(value, 503).failed is Reason.NO_UPSTREAM
    assert parse(value, 504).failed is Reason.UPSTREAM_TIMEOUT
    assert parse(value, 502).failed is Reason.UPSTREAM_REFUSED


@given(st.binary())
def test_parsing_never_raises(value: bytes) -> None:
    """An unparsable value is ignored."""
    parse(value, 502)


@pytest.mark.parametrize(
    "value",
    [b"failed", b"failed=x", b"failed=x; sent=some", b"directory=xyz", b"x; directory=none", b";"],
)
def test_malformed_value_is_ignored(value: bytes) -> None:
    """Malformed value is ignored."""
    assert parse(value, 502) == NO_FORWARD_STATUS
