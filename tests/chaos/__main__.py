"""Injects random faults into a new installation, and checks the history against the guarantees."""

import argparse
import os
import random
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from smartgw.base.os.parent import die_with
from tests.chaos import checker, planted, runner, schedule, timeline
from tests.chaos.history import History
from tests.chaos.topology import SPARE
from tests.support.machines.disk_guard import start_guard
from tests.support.machines.disks import can_create_disks
from tests.support.machines.internet import can_create_namespaces
from tests.support.paths import REPO

_PROGRAMS = ("ip", "tc", "nft", "unshare", "nsenter", "named", "pebble")
_DISK_FAULTS = ("power-loss", "full-disk", "stalled-disk")
_SHOWN_VIOLATIONS = 5
SKIPPED = 77
"""The conventional exit code of a test that cannot run on this machine."""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("./run chaos", description=__doc__)
    parser.add_argument("--seed", type=int, metavar="N", help="the schedule (default: random)")
    parser.add_argument(
        "--minutes",
        type=int,
        default=10,
        metavar="M",
        help="episodes of at least a minute each (default: 10)",
    )
    parser.add_argument("--skip", type=int, default=0, metavar="N", help="skip N episodes")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument(
        "--one-gateway", action="store_true", help="build only one gateway, and cut its power"
    )
    modes.add_argument(
        "--only",
        nargs="+",
        metavar="KIND[:MACHINE]",
        help=f"run these steps one at a time instead: {', '.join(schedule.KINDS)}",
    )
    modes.add_argument(
        "--plant",
        choices=planted.BUGS,
        help="test a copy that has this bug, with only the step and the check that expose it",
    )
    parser.add_argument(
        "--round-trip",
        type=int,
        default=0,
        metavar="MS",
        help="the delay between the clusters, in milliseconds (default: 0)",
    )
    parser.add_argument("--output", type=Path, metavar="DIR", help="a new folder for the results")
    parser.add_argument("--dry-run", action="store_true", help="only print the schedule")
    parser.add_argument("--check", type=Path, metavar="DIR", help="check earlier results again")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--disk-guard", type=int, help=argparse.SUPPRESS)
    return parser


def _plan(options: argparse.Namespace) -> list[schedule.Episode]:
    """Return the episodes that the options select. Raises ValueError."""
    if options.plant:
        episodes = schedule.one_at_a_time(options.seed, [planted.BUGS[options.plant].step])
    elif options.only:
        episodes = schedule.one_at_a_time(options.seed, options.only)
    elif options.one_gateway:
        episodes = schedule.for_one_gateway(options.seed, options.minutes)
    else:
        episodes = schedule.generate(options.seed, options.minutes)
    if not episodes:
        raise ValueError("--minutes must be at least 1")
    if not 0 <= options.skip < len(episodes):
        raise ValueError(f"--skip must be between 0 and {len(episodes) - 1} for this schedule")
    episodes = episodes[options.skip :]
    kinds = [step.kind for episode in episodes for step in episode if step.machine == SPARE]
    if kinds and kinds[0] != "join":
        episodes = schedule.one_at_a_time(options.seed, ["join"]) + episodes
    return episodes


def _command(options: argparse.Namespace) -> str:
    words = ["./run", "chaos", "--seed", str(options.seed)]
    if options.plant:
        words += ["--plant", options.plant]
    elif options.only:
        words += ["--only", *options.only]
    else:
        words += ["--minutes", str(options.minutes)]
    if options.one_gateway:
        words.append("--one-gateway")
    if options.skip:
        words += ["--skip", str(options.skip)]
    if options.round_trip:
        words += ["--round-trip", str(options.round_trip)]
    return shlex.join(words)


def _print_schedule(episodes: list[schedule.Episode]) -> None:
    for number, episode in enumerate(episodes, 1):
        print(f"Episode {number}")
        for step in sorted(episode, key=lambda step: step.delay):
            duration = f" for {step.duration} s" if step.duration else ""
            print(f"  at {step.delay:2} s: {step}{duration}")


def _report(history: History, output: Path) -> int:
    """Check a history, write its timeline, and return the exit code."""
    results = checker.check(history)
    if history.only_check:
        results = {history.only_check: results[history.only_check]}
    (output / "timeline.html").write_text(timeline.page(history, results))
    (output / "timeline.svg").write_text(timeline.chart(history))
    print()
    for name, result in results.items():
        if not result.checked:
            print(f"{name:<14}skipped (this run had nothing to check)")
            continue
        verdict = f"{len(result.violations)} violations" if result.violations else "ok"
        print(f"{name:<14}{verdict} ({result.checked:,} checked)")
        for violation in result.violations[:_SHOWN_VIOLATIONS]:
            print(f"    {violation}")
    failed = any(result.violations for result in results.values())
    print(f"\nTimeline: {output / 'timeline.html'}")
    print(f"{'Failed' if failed else 'Passed'}. Repeat with: {history.command}")
    return int(failed)


def _run_isolated() -> int:
    """Repeat this command in new namespaces, whose processes and mounts end with this process."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    unshare = ["unshare", "--mount-proc", "--net", "--pid", "--fork", "--kill-child"]
    with start_guard() as guard:
        return subprocess.call(
            [*unshare, *sys.orig_argv, "--isolated", f"--disk-guard={guard.fileno()}"],
            pass_fds=[guard.fileno()],
            start_new_session=True,
            preexec_fn=partial(die_with, os.getpid()),
        )


def main() -> int:
    parser = _parser()
    options = parser.parse_args()
    if options.seed is None:
        options.seed = random.randrange(1_000_000)
    if options.round_trip < 0:
        parser.error("--round-trip must not be negative")
    if options.round_trip and options.one_gateway:
        parser.error("--round-trip needs two clusters, so it cannot be used with --one-gateway")
    if options.check and not (options.check / "history.json").is_file():
        parser.error(f"{options.check} has no history.json; pass the output folder of a run")
    try:
        if options.check:
            return _report(History.load(options.check / "history.json"), options.check)
        episodes = _plan(options)
    except (ValueError, OSError) as error:
        parser.error(str(error))
    if options.dry_run:
        _print_schedule(episodes)
        print(f"Run it with: {_command(options)}")
        return 0
    if options.output and options.output.exists():
        parser.error(f"{options.output} already exists; delete it or choose another --output")
    if missing := [program for program in _PROGRAMS if not shutil.which(program)]:
        print(f"skipped: {', '.join(missing)} not found; run .ci/install")
        return SKIPPED
    if not can_create_namespaces():
        print("skipped: creating network namespaces requires root")
        return SKIPPED
    if not options.isolated:
        return _run_isolated()
    if not can_create_disks():
        reason = "simulating a power loss or a disk fault requires loop devices and mkfs.ext4"
        if any(step.kind in _DISK_FAULTS for episode in episodes for step in episode):
            print(f"skipped: {reason}")
            return SKIPPED
        print(f"note: {reason}, which are unavailable; this schedule runs without them")
    output = Path(options.output or tempfile.mkdtemp(prefix="chaos-")).absolute()
    (output / "machines").mkdir(parents=True, mode=0o700)
    source = planted.plant(options.plant, output / "source") if options.plant else REPO
    print(f"Building the installation for seed {options.seed} in {output}", flush=True)
    history = runner.run(
        episodes,
        options.seed,
        output / "machines",
        source,
        one_gateway=options.one_gateway,
        round_trip=options.round_trip / 1_000,
        bug=planted.BUGS.get(options.plant),
        disk_guard=socket.socket(fileno=options.disk_guard),
    )
    history.command = _command(options)
    history.save(output / "history.json")
    return _report(history, output)


if __name__ == "__main__":
    sys.exit(main())
