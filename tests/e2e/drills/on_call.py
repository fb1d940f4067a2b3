"""The ten faults of 17.6 in a demo: `python -m tests.e2e.drills.on_call [ID ...] [--others N]`.

Each is caused by `smartgw demo --inject-fault`, and those of 17.7 by
`tests.e2e.drills.other_faults`. Every gateway that still answers must name the cause in its first
line, and nothing else, and forget it after the repair. What counts as too late is stated beside
each fault.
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

from smartgw.cli.client import ApiEndpoint, ask, done
from smartgw.cli.errors import CommandError
from smartgw.commands.demo.faults import FAULTS, BrokenDemo
from smartgw.commands.demo.main import DOMAIN
from tests.e2e.drills.other_faults import OTHERS, OTHERS_KNOWN_AFTER
from tests.support.demo import Demo
from tests.support.programs import SMARTGW, Program

LEAST: Final = 3.0
"""Seconds after which a problem is listed, once the gateway can know it (17.4)."""
KNOWN_AFTER: Final[dict[str, tuple[float, float]]] = {
    # Another server of the bus is tried first. Clients come back within 5 s.
    "nats_down": (3.0, 6.0),
    # A refused connection is tried again after 1 s. The host that returns is proven first.
    "host_unverified": (3.0, 5.0),
    # Other clusters are asked every 2 s.
    "cluster_unreachable": (3.0, 3.0),
    "redis_down": (1.0, 5.0),
    # Whether a client has stopped shows after 5 s without a refusal.
    "clients_rate_limited": (1.0, 6.0),
    "certificate_expiring": (3.0, 3.0),
    "domain_unverified": (5.0, 2.0),
    # The median of a minute against the time before: by definition it needs that long.
    "app_slow": (75.0, 75.0),
    "config_rejected": (1.0, 1.0),
    "hostname_shadowed": (1.0, 1.0),
}
"""Seconds until a gateway can know of the fault, and of the repair."""
AMBIENT: Final = frozenset({"gateway_overloaded", "host_not_enrolled"})
"""What other work on the machine causes, such as hosts of another demo, and is told rightly."""
PATIENCE: Final = 120.0


def listed(facts: Mapping[str, Any], fault: str) -> list[list[dict[str, Any]]]:
    """Return the present problems as each gateway that answers lists them."""
    found = []
    for cluster in facts["clusters"]:
        endpoint = ApiEndpoint(cluster["internal"], facts["tokens"]["service"], timeout=2.0)
        with suppress(CommandError):
            problems = done(ask(endpoint, "GET", "/api/v3/problems"))["problems"]
            present = [one for one in problems if one["resolved_at"] is None]
            found.append([one for one in present if one["id"] not in AMBIENT - {fault}])
    return found


def has_own_domain(facts: Mapping[str, Any]) -> bool:
    """Return whether the demo serves its custom domain."""
    endpoint = ApiEndpoint(facts["clusters"][0]["internal"], facts["tokens"]["service"])
    with suppress(CommandError):
        return bool(done(ask(endpoint, "GET", f"/api/v3/apps/shop/domains/{DOMAIN}"))["served"])
    return False


def until(condition: Callable[[], bool]) -> float:
    """Return the seconds until it holds, or infinity if it never does."""
    began = time.monotonic()
    while time.monotonic() - began < PATIENCE:
        if condition():
            return time.monotonic() - began
        time.sleep(0.1)
    return float("inf")


@contextmanager
def caused(fault: str, demo: Demo) -> Iterator[None]:
    """Cause a fault, and repair it at the end of the block."""
    if fault in OTHERS:
        with OTHERS[fault](BrokenDemo(demo.folder, demo.facts())):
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
    """Cause a fault, watch what is told, and repair it. Return whether all was right."""
    seen: dict[str, str] = {}
    expected = KNOWN_AFTER | OTHERS_KNOWN_AFTER

    def told() -> bool:
        lists = listed(demo.facts(), fault)
        for problem in (one for problems in lists for one in problems):
            seen.setdefault(problem["id"], problem["message"])
        return any(problems and problems[0]["id"] == fault for problems in lists)

    with caused(fault, demo):
        known = until(told)
        # Whatever follows from it has time to show.
        until_all = time.monotonic() + 5
        while time.monotonic() < until_all:
            told()
            time.sleep(0.2)
        if show:
            print(Program([*SMARTGW, "status"], cwd=demo.folder.parent).communicate(PATIENCE)[0])
    # A gateway that starts again knows nothing yet, and nobody can know of it.
    until(lambda: len(listed(demo.facts(), fault)) == len(demo.facts()["clusters"]))
    gone = until(lambda: not any(listed(demo.facts(), fault)))
    # What takes its place while programs start is not the next fault's.
    time.sleep(2 * LEAST)
    until(lambda: not any(listed(demo.facts(), fault)))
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
    """Run the faults that are named, or all."""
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
        facts = demo.ready().facts()
        # The demo proves its own domain after it is ready. A fault would interrupt that.
        until(lambda: has_own_domain(facts))
        good = [prove(fault, demo, show=args.show) for fault in faults]
        demo.process.send_signal(signal.SIGINT)
        demo.process.wait(PATIENCE)
    print(json.dumps({"faults": len(good), "right": sum(good)}))
    return 0 if all(good) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
