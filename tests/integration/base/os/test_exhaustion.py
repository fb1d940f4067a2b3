"""Tests for how port and file descriptor exhaustion is classified and reported."""

from __future__ import annotations

import errno
import subprocess
import sys

import pytest

from smartgw.base.os.exhaustion import exhausted
from smartgw.base.telemetry.counters import Counters
from smartgw.control.health.capacity import exhaustion_findings
from tests.e2e.drills import ports
from tests.support.reported_errors import problem_lines


def test_port_exhaustion_does_not_mark_hosts_or_peers_as_failed() -> None:
    """3.7, 5.2, 6.6: hosts stay healthy, no circuit opens and pooled connections keep working.

    Other requests get a clear error until ports are available again.
    """
    result = subprocess.run(
        [sys.executable, "-m", "tests.e2e.drills.ports"],
        capture_output=True,
        text=True,
        timeout=300,
    )
    if result.returncode == ports.SKIPPED:
        pytest.skip(result.stderr)
    assert result.returncode == 0, result.stdout + result.stderr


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
    """11.3: the log says which resource ran out and how to raise the limit."""
    assert text in exhausted(OSError(error, "x"), "127.0.0.1")


@pytest.mark.parametrize("error", [errno.ECONNREFUSED, errno.ETIMEDOUT, errno.EHOSTUNREACH, None])
def test_remote_errors_are_not_treated_as_exhaustion(error: int | None) -> None:
    """3.7: a host that refuses a connection is suspect."""
    assert exhausted(OSError(error, "x"), "127.0.0.1") == ""


def test_readyz_reports_exhaustion_while_it_lasts() -> None:
    """11.3: the degraded state is reported only until it clears."""
    counters = Counters()
    assert list(exhaustion_findings(counters)) == []
    counters.sockets_exhausted = 2
    assert "no free local port" in problem_lines(exhaustion_findings(counters))[0]
