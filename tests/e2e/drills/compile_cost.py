"""Compares the cost and benefit of `smartgw compile` with the earlier single-C-file build.

`python -m tests.e2e.drills.compile_cost` takes about ten minutes and requires wrk, nginx and the
git history. Each version compiles on one core. The current version compiles repeatedly until the
earlier one finishes, so both see the same machine load. Then they take turns serving requests, both
compiled and interpreted.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import fmean, median

from smartgw.commands.demo.children import ProcessGuard
from tests.bench import measure
from tests.bench.cases import CASES, DIRECT
from tests.bench.ours import smartgw
from tests.bench.proxies import Proxy, program
from tests.bench.rig import Cores, Rig, on_core
from tests.bench.site import Launch, Site
from tests.e2e.drills.earlier_version import PARTS, checked_out, python_path
from tests.support.legacy_settings import command_for
from tests.support.paths import REPO

BASELINE_COMMIT = "9c40375"
MAX_COST_RATIO, MIN_GAIN_RATIO = 0.25, 0.9
ROUNDS, SECONDS = 5, 2
_BASELINE_BUILD = """
from smartgw.cli.compile import _compile
from smartgw.native import place as build_dir
_compile(work, work / "out")
"""
_CURRENT_BUILD = """
from smartgw.base.build.compiler import build
from smartgw.base.build.native import build_dir
build(work / "out")
"""
_LOCAL_OUTPUT_PATCH = """
import sysconfig
sysconfig.get_config_vars()["platbase"] = {checkout!r}
"""
"""Keeps compiled modules inside the checkout so that the environment is not modified."""
_MEASURED = """
import os, pathlib, resource, shutil
os.sched_setaffinity(0, [{core}])
work = pathlib.Path({work!r})
{code}
used = resource.getrusage(resource.RUSAGE_CHILDREN)
shutil.copytree(work / "out", build_dir(), dirs_exist_ok=True)
print(used.ru_utime + used.ru_stime, used.ru_maxrss / 1024)
"""
_SERVED = """
import runpy
runpy.run_module("smartgw", run_name="__main__")
"""


def _python(checkout: Path, code: str) -> list[str]:
    return [sys.executable, "-Pc", _LOCAL_OUTPUT_PATCH.format(checkout=str(checkout)) + code]


def cost(checkout: Path, code: str, core: int) -> tuple[float, float]:
    """Compile a checkout and return the CPU seconds and the largest process's size in MiB."""
    env = os.environ | {"PYTHONPATH": python_path(checkout)}
    with tempfile.TemporaryDirectory() as work:
        command = _python(checkout, _MEASURED.format(core=core, work=work, code=code))
        seconds, mib = subprocess.check_output(command, env=env).split()
    return float(seconds), float(mib)


def costs(baseline_checkout: Path, now: Path, cores: Cores) -> tuple[float, float]:
    """Compile both versions and return current CPU time and memory relative to the earlier."""
    current_costs: list[tuple[float, float]] = []
    with ThreadPoolExecutor(1) as pool:
        earlier = pool.submit(cost, baseline_checkout, _BASELINE_BUILD, cores.load)
        while not current_costs or not earlier.done():
            current_costs.append(cost(now, _CURRENT_BUILD, cores.proxy))
            print("now: {:.0f} s of CPU, {:.0f} MiB".format(*current_costs[-1]), flush=True)
    print("{}: {:.0f} s of CPU, {:.0f} MiB".format(BASELINE_COMMIT, *earlier.result()), flush=True)
    seconds, mib = (
        fmean(sample[n] for sample in current_costs) / earlier.result()[n] for n in (0, 1)
    )
    return seconds, mib


def _launch(checkout: Path, compiled: bool, site: Site) -> Launch:
    default_launch = smartgw(site, compiled=compiled)
    arguments = command_for(
        checkout, default_launch.command[default_launch.command.index("serve") :]
    )
    env = {**default_launch.env, "PYTHONPATH": python_path(checkout)}
    return Launch([*_python(checkout, _SERVED), *arguments], env)


def gains(checkouts: Sequence[Path], folder: Path, cores: Cores) -> list[float]:
    """Return the share of a request's CPU time that compiling saves in each checkout."""
    proxies = [
        Proxy(f"smartgw_{checkout.name}-{compiled}", "", partial(_launch, checkout, compiled))
        for checkout in checkouts
        for compiled in (False, True)
    ]
    case = next(case for case in CASES if case.name == DIRECT)
    with closing(ProcessGuard()) as guard, on_core(cores.load), Rig(folder, guard, cores) as rig:
        rig.start([(proxy, None) for proxy in proxies])
        turns = [measure.LoadTarget(DIRECT, case, running, None) for running in rig.running]
        for turn in turns:
            measure.warm(turn)
        rounds = [measure.interleaved(turns, SECONDS) for _ in range(ROUNDS)]
    assert not any(errors for results in rounds for _, errors in results.values()), (
        "requests failed"
    )
    savings = []
    for checkout, *pair in zip(checkouts, turns[::2], turns[1::2], strict=True):
        python, compiled = (median(results[turn][0] for results in rounds) for turn in pair)
        print(f"{checkout.name}: a request costs {python:.0f} µs, compiled {compiled:.0f} µs")
        savings.append(1 - compiled / python)
    return savings


def main(argv: Sequence[str]) -> int:
    """Return 0 if the build costs at most 25% as much and keeps 90% of the speedup."""
    for needed in ("wrk", "nginx"):
        program(needed)
    cores = Cores.of_this_process()
    with tempfile.TemporaryDirectory() as folder:
        baseline_checkout, now = checked_out(BASELINE_COMMIT, Path(folder)), Path(folder, "now")
        for part in PARTS:
            shutil.copytree(REPO / part, now / part)
        seconds, mib = costs(baseline_checkout, now, cores)
        earlier, current_costs = gains((baseline_checkout, now), Path(folder), cores)
    print(
        f"{seconds:.2f}x the CPU time and {mib:.2f}x the memory, at most {MAX_COST_RATIO}x; "
        f"saves {current_costs:.0%} of a request, {BASELINE_COMMIT} {earlier:.0%}"
    )
    # If the earlier version shows no speedup, its compiled modules were not loaded.
    return (
        0
        if max(seconds, mib) <= MAX_COST_RATIO and current_costs >= MIN_GAIN_RATIO * earlier > 0.1
        else 1
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
