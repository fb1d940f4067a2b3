"""Injects the ten faults of contract 17.6 into a demo and checks the reported problems.

Run it with `python -m tests.e2e.drills.on_call [ID ...] [--others N]`. The faults are injected by
`smartgw demo --inject-fault`, or by `tests.e2e.drills.other_faults` for contract 17.7. Every
responsive gateway must list the cause as its first and only problem, and clear it after the repair.
Each fault has its own time limit.
"""

import argparse
import json
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from smartgw.cli.client import ApiEndpoint, response_body, send_api_request
from smartgw.cli.errors import CommandError
from smartgw.commands.demo.faults import FAULTS, RunningDemo
from smartgw.commands.demo.main import DOMAIN
from tests.e2e.drills.other_faults import OTHERS, OTHERS_KNOWN_AFTER
from tests.support.demo import Demo
from tests.support.programs import SMARTGW, Program

LEAST: Final = 3.0
"""Seconds allowed between a problem becoming detectable and being listed (17.4)."""
KNOWN_AFTER: Final[dict[str, tuple[float, float]]] = {
    # Another NATS server is tried first. Clients reconnect within 5 s.
    "nats_down": (3.0, 6.0),
    # A refused connection is retried after 1 s. A returning host must be verified first.
    "host_unverified": (3.0, 5.0),
    # Other clusters are polled every 2 s.
    "cluster_unreachable": (3.0, 3.0),
    "redis_down": (1.0, 5.0),
    # A client is considered to have stopped after 5 s without a rejection.
    "clients_rate_limited": (1.0, 6.0),
    "certificate_expiring": (3.0, 3.0),
    "domain_unverified": (5.0, 2.0),
    # Detection compares a one-minute median with the preceding period, so it takes that long.
    "app_slow": (75.0, 75.0),
    "config_rejected": (1.0, 1.0),
    "hostname_shadowed": (1.0, 1.0),
}
"""Seconds until a gateway can detect the fault, and until it can detect the repair."""
AMBIENT: Final = frozenset({"gateway_overloaded", "host_not_enrolled"})
"""Problems that unrelated activity on the machine, such as another demo's hosts, can legitimately
cause.
"""
PATIENCE: Final = 120.0


def listed(facts: Mapping[str, Any], fault: str) -> list[list[dict[str, Any]]]:
    """Return the active problems listed by each responsive gateway."""
    found = []
    for cluster in facts["clusters"]:
        endpoint = ApiEndpoint(cluster["internal"], facts["tokens"]["service"], timeout=2.0)
        with suppress(CommandError):
            problems = response_body(send_api_request(endpoint, "GET", "/api/v3/problems"))[
                "problems"
            ]
            present = [one for one in problems if one["resolved_at"] is None]
            found.append([one for one in present if one["id"] not in AMBIENT - {fault}])
    return found


def has_own_domain(facts: Mapping[str, Any]) -> bool:
    """Return whether the demo serves its custom domain."""
    endpoint = ApiEndpoint(facts["clusters"][0]["internal"], facts["tokens"]["service"])
    with suppress(CommandError):
        return bool(
            response_body(send_api_request(endpoint, "GET", f"/api/v3/apps/shop/domains/{DOMAIN}"))[
                "served"
            ]
        )
    return False


def until(condition: Callable[[], bool]) -> float:
    """Return the seconds until the condition holds, or infinity on timeout."""
    began = time.monotonic()
    while time.monotonic() - began < PATIENCE:
        if condition():
            return time.monotonic() - began
        time.sleep(0.1)
    return float("inf")


@contextmanager
def caused(fault: str, demo: Demo) -> Iterator[None]:
    """Inject a fault and repair it when the block exits."""
    if fault in OTHERS:
        with OTHERS[fault](RunningDemo(demo.folder, demo.manifest())):
            yield
        return
    command = [
        sys.executable,
        "-m",
        "smartgw",
        "demo",
        "--inject-fault",
        fault,
        "--dir",
        str(demo.folder),
    ]
    causing = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert causing.stdout is not None
        causing.stdout.readline()
        yield
    finally:
        causing.send_signal(signal.SIGINT)
        causing.wait(PATIENCE)


def prove(fault: str, demo: Demo, *, show: bool) -> bool:
    """Inject and repair a fault, and return whether it was reported correctly."""
    seen: dict[str, str] = {}
    expected = KNOWN_AFTER | OTHERS_KNOWN_AFTER

    def told() -> bool:
        lists = listed(demo.manifest(), fault)
        for problem in (one for problems in lists for one in problems):
            seen.setdefault(problem["id"], problem["message"])
        return any(problems and problems[0]["id"] == fault for problems in lists)

    with caused(fault, demo):
        known = until(told)
        # Give any secondary problems time to appear.
        until_all = time.monotonic() + 5
        while time.monotonic() < until_all:
            told()
            time.sleep(0.2)
        if show:
            print(Program([*SMARTGW, "status"], cwd=demo.folder.parent).communicate(PATIENCE)[0])
    # A restarting gateway has no information yet, and the other gateways cannot see it yet.
    until(lambda: len(listed(demo.manifest(), fault)) == len(demo.manifest()["clusters"]))
    gone = until(lambda: not any(listed(demo.manifest(), fault)))
    # Transient problems during startup must not be attributed to the next fault.
    time.sleep(2 * LEAST)
    until(lambda: not any(listed(demo.manifest(), fault)))
    others = seen.keys() - {fault}
    most, least = expected[fault]
    good = known <= most + LEAST and gone <= least + LEAST and not others
    print(
        f"{'ok    ' if good else 'WRONG '} {fault:<22} listed after {known:5.1f} s, gone after "
        f"{gone:5.1f} s; {seen.get(fault, 'never told')}"
    )
    for other in sorted(others):
        print(f"       a second problem: {other}: {seen[other]}")
    sys.stdout.flush()
    return good


def main(argv: Sequence[str]) -> int:
    """Run the named faults, or all of them by default."""
    parser = argparse.ArgumentParser("on_call", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("faults", nargs="*", metavar="ID", help=", ".join((*FAULTS, *OTHERS)))
    parser.add_argument("--others", type=int, metavar="N", help="so many of 17.7, drawn anew")
    parser.add_argument("--show", action="store_true", help="print the status during each")
    args = parser.parse_args(argv)
    drawn = random.sample([*OTHERS], args.others or 0)
    faults = args.faults or drawn or list(FAULTS)
    with (
        tempfile.TemporaryDirectory(prefix="smartgw-on-call-") as folder,
        Demo(Path(folder, ".demo"), "--port", "0") as demo,
    ):
        facts = demo.ready().manifest()
        # The demo proves its own domain after it is ready. A fault would interrupt that.
        until(lambda: has_own_domain(facts))
        good = [prove(fault, demo, show=args.show) for fault in faults]
        demo.process.send_signal(signal.SIGINT)
        demo.process.wait(PATIENCE)
    print(json.dumps({"faults": len(good), "right": sum(good)}))
    return 0 if all(good) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
