"""Tests for how port and file descriptor exhaustion is classified and reported."""

from __future__ import annotations

import errno
import subprocess
import sys

import pytest

from smartgw.base.os.exhaustion import exhausted
from smartgw.base.telemetry.counters import Counters
from smartgw.control.health.capacity import exhaustion_faults
from tests.e2e.drills import ports
from tests.support.reported_errors import told as faults_told


def test_nobody_is_blamed_for_ports_that_are_used_up() -> None:
    """3.7, 5.2, 6.6: hosts stay healthy, no circuit opens and pooled connections keep working.

    Other requests get a clear error until ports are available again.
    """
    done = subprocess.run(
        [sys.executable, "-m", "tests.e2e.drills.ports"],
        capture_output=True,
        text=True,
        timeout=300,
    )
    if done.returncode == ports.SKIPPED:
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (errno.EADDRNOTAVAIL, "ip_local_port_range"),
        (errno.EMFILE, "ulimit -n"),
        (errno.ENFILE, "fs.file-max"),
        (errno.ENOBUFS, "memory"),
    ],
)
def test_what_is_lacking_is_named(error: int, text: str) -> None:
    """11.3: the log says which resource ran out and how to raise the limit."""
    assert text in exhausted(OSError(error, "x"), "127.0.0.1")


@pytest.mark.parametrize("error", [errno.ECONNREFUSED, errno.ETIMEDOUT, errno.EHOSTUNREACH, None])
def test_what_others_did_is_theirs(error: int | None) -> None:
    """3.7: a host that refuses a connection is suspect."""
    assert exhausted(OSError(error, "x"), "127.0.0.1") == ""


def test_readyz_says_so_while_it_lasts() -> None:
    """11.3: the degraded state is reported only until it clears."""
    counters = Counters()
    assert list(exhaustion_faults(counters)) == []
    counters.sockets_exhausted = 2
    assert "no free local port" in faults_told(exhaustion_faults(counters))[0]
