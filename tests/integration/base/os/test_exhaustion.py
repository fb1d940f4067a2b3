"""Tests for how port and file descriptor exhaustion is classified and reported."""

import errno

import pytest

from smartgw.base.os.exhaustion import exhausted
from smartgw.control.health.capacity import exhaustion_findings
from smartgw.telemetry.counters import Counters
from tests.support.problems.reported_errors import problem_lines


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (errno.EADDRNOTAVAIL, "ip_local_port_range"),
        (errno.EMFILE, "ulimit -n"),
        (errno.ENFILE, "fs.file-max"),
        (errno.ENOBUFS, "memory"),
    ],
)
def test_the_exhausted_resource_is_named(error: int, text: str) -> None:
    """The log says which resource ran out and how to raise the limit."""
    assert text in exhausted(OSError(error, "x"), "127.0.0.1")


@pytest.mark.parametrize("error", [errno.ECONNREFUSED, errno.ETIMEDOUT, errno.EHOSTUNREACH, None])
def test_remote_errors_are_not_treated_as_exhaustion(error: int | None) -> None:
    """A host that refuses a connection is suspect."""
    assert exhausted(OSError(error, "x"), "127.0.0.1") == ""


def test_readyz_reports_exhaustion_while_it_lasts() -> None:
    """The degraded state is reported only until it clears."""
    counters = Counters()
    assert list(exhaustion_findings(counters)) == []
    counters.sockets_exhausted = 2
    assert "no free local port" in problem_lines(exhaustion_findings(counters))[0]
