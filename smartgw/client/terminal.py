"""Asks questions on the user's terminal, even if the standard streams are redirected."""

import sys
from contextlib import suppress

DEVICE = "/dev/tty"


def ask(question: str) -> str | None:
    """Return the user's answer, or None if there is no terminal or its input has ended."""
    # Standard input is often a pipe, because it delivers the installer.
    with suppress(OSError), open(DEVICE, "r+b", buffering=0) as terminal:
        terminal.write(question.encode())
        line = terminal.readline()
        return line.decode(errors="replace").strip() if line else None
    if not (sys.stdin and sys.stdin.isatty()):
        return None
    print(question, end="", file=sys.stderr, flush=True)
    text = sys.stdin.readline()
    return text.strip() if text else None


def confirm(question: str) -> bool:
    """Ask a yes-or-no question. Without a terminal, the answer is no."""
    return (ask(f"{question} [y/N] ") or "").lower() in ("y", "yes")
