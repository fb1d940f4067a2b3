"""Runs `smartgw host` in tests."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

BLOCKED_MODULES = ("pydantic", "aiohttp", "uvloop", "idna", "redis", "acme", "dns")


@contextmanager
def host(*argv: str, **environment: str) -> Iterator[subprocess.Popen[str]]:
    """Run the command in a subprocess, as if no optional dependencies were installed."""
    blocked = "".join(f"sys.modules[{name!r}] = None; " for name in BLOCKED_MODULES)
    program = f"import sys; {blocked}from smartgw.__main__ import main; sys.exit(main())"
    process = subprocess.Popen(
        [sys.executable, "-c", program, "host", *argv],
        env={**os.environ, **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        yield process
    finally:
        process.kill()
        # Forward any unread stderr output, so that it is checked for tracebacks.
        sys.stderr.write(process.communicate()[1] or "")
