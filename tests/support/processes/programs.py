"""Runs programs and captures their output. Our own programs start from the fork server."""

import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.processes.nursery import ForkedProcess, nursery
from tests.support.processes.process_logs import ProcessLog
from tests.support.processes.servers import WAIT_TIMEOUT

SMARTGW = (sys.executable, "-m", "smartgw")


class Program(ForkedProcess):
    """A program that exits with the test process."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
    ) -> None:
        output, write_end = os.pipe()
        self.stdout = os.fdopen(output, encoding="utf-8")
        self._errors, path = tempfile.mkstemp()
        os.unlink(path)
        self._checked_log = ProcessLog(" ".join(command), Path("/proc/self/fd"), str(self._errors))
        try:
            super().__init__(nursery().start(command, write_end, self._errors, cwd=cwd, env=env))
        finally:
            os.close(write_end)

    @property
    def errors(self) -> str:
        """The program's standard error so far."""
        return os.pread(self._errors, 1 << 20, 0).decode()

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        """Wait for the program to exit, and return its remaining stdout and its stderr.

        The remaining stdout must fit in the pipe buffer.
        """
        self.wait(timeout)
        if self.stdout.closed:
            return "", ""
        captured = self.stdout.read(), self.errors
        self.close()
        return captured

    def close(self) -> None:
        """Close the program's output streams."""
        self.stdout.close()
        self._checked_log.close()
        os.close(self._errors)


def run(*args: str, timeout: float = WAIT_TIMEOUT) -> tuple[int, str, str]:
    """Run `smartgw` with these arguments and return its exit code, stdout and stderr."""
    program = Program([*SMARTGW, *args])
    output, errors = program.communicate(timeout)
    return program.wait(), output, errors
