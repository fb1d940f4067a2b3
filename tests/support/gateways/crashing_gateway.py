"""Runs `smartgw` so that it kills itself at a chosen step of a handover.

Usage: `python -m tests.support.gateways.crashing_gateway FILE serve ...`. The process sends itself
SIGKILL when it reaches the step whose name is in FILE at that moment.
"""

import inspect
import os
import runpy
import signal
import sys
from pathlib import Path
from typing import Any

from smartgw.app import SmartGateway
from smartgw.control import handover
from smartgw.control.handover import Handover

_HOOKS = {
    "ask": (handover, "request_handover"),
    "start": (SmartGateway, "_start_components"),
    "sync": (handover.IncomingHandover, "sync"),
    "take": (handover.IncomingHandover, "take"),
    "offer": (handover.HandoverServer, "open"),
    "negotiate": (handover.HandoverServer, "_negotiate"),
    "read": (handover, "_read_exactly"),
    "receive": (handover, "_receive"),
    "release_sockets": (Handover, "release_sockets"),
    "release_files": (Handover, "release_files"),
}
TAKE_SENT = "take sent"
NEW_STEPS = (
    "after ask",
    "after start",
    "before receive",
    "after sync",
    "before take",
    TAKE_SENT,
    "after take",
    "after offer",
)
OLD_STEPS = (
    "before negotiate",
    "before read",
    "after receive",
    "before release_sockets",
    "after release_sockets",
    "before release_files",
    "after release_files",
)


def _hook(trigger: Path, name: str, owner: object, attribute: str) -> None:
    original = getattr(owner, attribute)

    def is_chosen(step: str) -> bool:
        return trigger.exists() and trigger.read_text() == step

    def reach(step: str) -> None:
        if is_chosen(step):
            os.kill(os.getpid(), signal.SIGKILL)

    async def hooked_coroutine(*args: Any, **kwargs: Any) -> Any:
        reach(f"before {name}")
        if name == "take" and is_chosen(TAKE_SENT):
            args[0]._socket.send(b"take")
            reach(TAKE_SENT)
        result = await original(*args, **kwargs)
        reach(f"after {name}")
        return result

    def hooked_function(*args: Any, **kwargs: Any) -> Any:
        reach(f"before {name}")
        result = original(*args, **kwargs)
        reach(f"after {name}")
        return result

    is_coroutine = inspect.iscoroutinefunction(original)
    setattr(owner, attribute, hooked_coroutine if is_coroutine else hooked_function)


if __name__ == "__main__":
    trigger_file = Path(sys.argv.pop(1))
    for hook_name, (hook_owner, hook_attribute) in _HOOKS.items():
        _hook(trigger_file, hook_name, hook_owner, hook_attribute)
    runpy.run_module("smartgw", run_name="__main__")
