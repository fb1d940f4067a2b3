"""Tests for the log format of long-running commands."""

import os
import pty
import subprocess
import sys

import pytest


def test_every_line_of_a_message_has_its_time_and_level() -> None:
    """Filtering by level finds every line of a multiline error."""
    program = (
        "import logging; from smartgw.client.process import log_to_stderr as log; "
        "log('info', as_json=False); logging.error('one:\\n%s', 'two')"
    )
    argv = [sys.executable, "-c", program]
    result = subprocess.run(argv, capture_output=True, text=True, env=os.environ, check=True)
    first, second = result.stderr.splitlines()
    assert first.endswith(" ERROR one:")
    assert second == first.replace("one:", "two")


def test_a_terminal_gets_lines_that_fit() -> None:
    """The output of `smartgw host` fits the width of a terminal."""
    program = (
        "import logging; from smartgw.client.process import log_to_stderr as log; "
        "log('info', as_json=False); logging.error('word ' * 40)"
    )
    master_fd, slave_fd = pty.openpty()
    with open(master_fd, "rb", 0) as terminal, open(slave_fd, "wb") as errors:
        subprocess.run([sys.executable, "-c", program], stdout=errors, stderr=errors, check=True)
        output = b""
        while output.count(b"word") < 40:
            output += terminal.read(4096)
    assert max(map(len, output.splitlines())) <= 80


def test_a_copyable_snippet_is_logged_verbatim() -> None:
    """A configuration entry at the end of a message can be copied from the log as is."""
    program = (
        "import logging; from smartgw.client.process import log_to_stderr as log; "
        "log('info', as_json=False); entry = '[[host]]\\nid = 1\\n'; "
        "logging.warning('%s', 'add:\\n\\n' + entry, extra={'copy': entry})"
    )
    argv = [sys.executable, "-c", program]
    result = subprocess.run(argv, capture_output=True, text=True, env=os.environ, check=True)
    assert result.stderr.splitlines()[0].endswith(" WARNING add:")
    assert "\n[[host]]\nid = 1\n" in result.stderr


def test_a_record_that_cannot_be_written_is_dropped_without_a_traceback() -> None:
    program = """
import errno, logging, sys
import pytest

from smartgw.client.process import log_to_stderr

def write(text):
    if "lost" in text:
        raise OSError(errno.ENOSPC, "No space left on device")
    sys.stdout.write(text)

sys.stderr.write = write
log_to_stderr("info", as_json=False)
logging.error("lost")
logging.error("kept")
"""
    argv = [sys.executable, "-c", program]
    result = subprocess.run(argv, capture_output=True, text=True, check=True)
    (line,) = result.stdout.splitlines()
    assert line.endswith(" ERROR kept")


@pytest.mark.extended
def test_a_blocked_log_neither_stops_a_gateway_nor_its_exit() -> None:
    program = (
        "import logging; from smartgw.client.process import log_to_stderr as log; "
        "log('info', as_json=True, background=True); "
        "[logging.info('line %d', number) for number in range(6000)]"
    )
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE) as process:
        assert process.wait(30) == 0
        assert b"line 0" in process.communicate()[1]
