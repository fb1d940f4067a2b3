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
from tests.e2e.drills.other_faults import OTHER_DETECTION_DELAYS, OTHER_FAULTS
from tests.support.demo import Demo
from tests.support.programs import SMARTGW, Program

LISTING_DELAY: Final = 3.0
"""Seconds allowed between a problem becoming detectable and being listed (17.4)."""
DETECTION_DELAYS: Final[dict[str, tuple[float, float]]] = {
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
AMBIENT_PROBLEMS: Final = frozenset({"gateway_overloaded", "host_not_enrolled"})
"""Problems that unrelated activity on the machine, such as another demo's hosts, can legitimately
cause.
"""
WAIT_TIMEOUT: Final = 120.0


def active_problems(facts: Mapping[str, Any], fault: str) -> list[list[dict[str, Any]]]:
    """Return the active problems listed by each responsive gateway."""
    found = []
    for cluster in facts["clusters"]:
        endpoint = ApiEndpoint(cluster["internal"], facts["tokens"]["service"], timeout=2.0)
        with suppress(CommandError):
            problems = response_body(send_api_request(endpoint, "GET", "/api/v3/problems"))[
                "problems"
            ]
            present = [entry for entry in problems if entry["resolved_at"] is None]
            found.append(
                [entry for entry in present if entry["id"] not in AMBIENT_PROBLEMS - {fault}]
            )
    return found


def has_custom_domain(facts: Mapping[str, Any]) -> bool:
    """Return whether the demo serves its custom domain."""
    endpoint = ApiEndpoint(facts["clusters"][0]["internal"], facts["tokens"]["service"])
    with suppress(CommandError):
        return bool(
            response_body(send_api_request(endpoint, "GET", f"/api/v3/apps/shop/domains/{DOMAIN}"))[
                "served"
            ]
        )
    return False


def seconds_until(condition: Callable[[], bool]) -> float:
    """Return the seconds until the condition holds, or infinity on timeout."""
    began = time.monotonic()
    while time.monotonic() - began < WAIT_TIMEOUT:
        if condition():
            return time.monotonic() - began
        time.sleep(0.1)
    return float("inf")


@contextmanager
def injected_fault(fault: str, demo: Demo) -> Iterator[None]:
    """Inject a fault and repair it when the block exits."""
    if fault in OTHER_FAULTS:
        with OTHER_FAULTS[fault](RunningDemo(demo.folder, demo.manifest())):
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
    injector = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert injector.stdout is not None
        injector.stdout.readline()
        yield
    finally:
        injector.send_signal(signal.SIGINT)
        injector.wait(WAIT_TIMEOUT)


def check_fault(fault: str, demo: Demo, *, show: bool) -> bool:
    """Inject and repair a fault, and return whether it was reported correctly."""
    seen: dict[str, str] = {}
    expected = DETECTION_DELAYS | OTHER_DETECTION_DELAYS

    def is_reported() -> bool:
        lists = active_problems(demo.manifest(), fault)
        for problem in (entry for problems in lists for entry in problems):
            seen.setdefault(problem["id"], problem["message"])
        return any(problems and problems[0]["id"] == fault for problems in lists)

    with injected_fault(fault, demo):
        detected_after = seconds_until(is_reported)
        # Give any secondary problems time to appear.
        settle_deadline = time.monotonic() + 5
        while time.monotonic() < settle_deadline:
            is_reported()
            time.sleep(0.2)
        if show:
            print(
                Program([*SMARTGW, "status"], cwd=demo.folder.parent).communicate(WAIT_TIMEOUT)[0]
            )
    # A restarting gateway has no information yet, and the other gateways cannot see it yet.
    seconds_until(
        lambda: len(active_problems(demo.manifest(), fault)) == len(demo.manifest()["clusters"])
    )
    cleared_after = seconds_until(lambda: not any(active_problems(demo.manifest(), fault)))
    # Transient problems during startup must not be attributed to the next fault.
    time.sleep(2 * LISTING_DELAY)
    seconds_until(lambda: not any(active_problems(demo.manifest(), fault)))
    others = seen.keys() - {fault}
    detection_delay, recovery_delay = expected[fault]
    good = (
        detected_after <= detection_delay + LISTING_DELAY
        and cleared_after <= recovery_delay + LISTING_DELAY
        and not others
    )
    print(
        f"{'ok    ' if good else 'WRONG '} {fault:<22} listed after {detected_after:5.1f} s, gone "
        "after "
        f"{cleared_after:5.1f} s; {seen.get(fault, 'never reported')}"
    )
    for other in sorted(others):
        print(f"       a second problem: {other}: {seen[other]}")
    sys.stdout.flush()
    return good


def main(argv: Sequence[str]) -> int:
    """Run the named faults, or all of them by default."""
    parser = argparse.ArgumentParser("on_call", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("faults", nargs="*", metavar="ID", help=", ".join((*FAULTS, *OTHER_FAULTS)))
    parser.add_argument("--others", type=int, metavar="N", help="so many of 17.7, drawn anew")
    parser.add_argument("--show", action="store_true", help="print the status during each")
    args = parser.parse_args(argv)
    drawn = random.sample([*OTHER_FAULTS], args.others or 0)
    faults = args.faults or drawn or list(FAULTS)
    with (
        tempfile.TemporaryDirectory(prefix="smartgw-on-call-") as folder,
        Demo(Path(folder, ".demo"), "--port", "0") as demo,
    ):
        facts = demo.ready().manifest()
        # The demo proves its own domain after it is ready. A fault would interrupt that.
        seconds_until(lambda: has_custom_domain(facts))
        good = [check_fault(fault, demo, show=args.show) for fault in faults]
        demo.process.send_signal(signal.SIGINT)
        demo.process.wait(WAIT_TIMEOUT)
    print(json.dumps({"faults": len(good), "right": sum(good)}))
    return 0 if all(good) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
