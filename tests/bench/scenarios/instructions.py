"""Counts a gateway's CPU instructions per request, by running a benchmark case under callgrind.

The counts vary much less than timings, so they can compare two commits. They exclude the kernel.
They overstate periodic work, because callgrind slows down requests but not timers.
"""

import argparse
import contextlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from smartgw.base.build import native
from tests.bench import proc, sign_in
from tests.bench.cases import CASES, PAGE_LOAD, VARIED, VARIED_TLS, Case
from tests.bench.load import Load, LoadFailed
from tests.bench.proxies import PROXIES, Proxy
from tests.bench.rig import Cores, Rig, RunningProxy
from tests.bench.site import Launch, Site
from tests.support.processes.children import ProcessGuard

_CONNECT_SECONDS = 8
_WARMUP_SECONDS = 4
_MEASURED_SECONDS = 12
_MAX_LOAD_SECONDS = 120


def count(case: Case, proxy: Proxy, output: Path, *, signed_in: bool = False) -> float:
    """Return the instructions per request, and write each process's profile to `output`."""

    def launch(site: Site) -> Launch:
        original = sign_in.with_encryption_key(site) if signed_in else proxy.launch(site)
        command = [
            "valgrind",
            "--quiet",
            "--tool=callgrind",
            "--trace-children=yes",
            "--instr-atstart=no",
            f"--callgrind-out-file={output}/callgrind.%p",
            *original.command,
        ]
        return Launch(command, {**original.env, "PYTHONHASHSEED": "0"})

    with (
        contextlib.closing(ProcessGuard()) as guard,
        tempfile.TemporaryDirectory(prefix="smartgw-instructions-") as folder,
        Rig(Path(folder), guard, Cores.of_this_process(), tls=case.tls) as rig,
    ):
        rig.start([(replace(proxy, launch=launch), None)])
        (gateway,) = rig.running
        port = gateway.site.tls_port if case.tls else gateway.port
        script = None
        if signed_in:
            sign_in.require_sign_in(gateway)
            script = sign_in.write_session_script(gateway.site, case)
        # One continuous load keeps the handshakes of its connections out of the profile.
        with Load(case, port, _MAX_LOAD_SECONDS, script):
            time.sleep(_CONNECT_SECONDS)
            _control_callgrind(gateway, "instrumentation", "on")
            time.sleep(_WARMUP_SECONDS)
            _control_callgrind(gateway, "zero")
            gateway.empty_log()
            time.sleep(_MEASURED_SECONDS)
            log = gateway.site.access_log.read_bytes()
            _control_callgrind(gateway, "dump")
    requests = log.count(b"\n")
    statuses = set(re.findall(rb'"status": ?(\d{3})', log))
    if statuses != {b"200"}:
        raise LoadFailed(f"expected only successful requests, but the statuses were {statuses}")
    profiles = "".join(path.read_text() for path in output.glob("callgrind.*.1"))
    return sum(map(int, re.findall(r"^summary: (\d+)", profiles, re.MULTILINE))) / requests


def _control_callgrind(gateway: RunningProxy, *command: str) -> None:
    for pid in proc.tree(gateway.pid):
        subprocess.run(["vgdb", f"--pid={pid}", *command], capture_output=True, timeout=30)


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="./run bench instructions", description=__doc__)
    parser.add_argument("case", choices=(VARIED, PAGE_LOAD, VARIED_TLS))
    parser.add_argument("proxy", choices=("smartgw", "smartgw_workers", "smartgw_forward-tls"))
    parser.add_argument("--signed-in", action="store_true", help="use a private app and sessions")
    options = parser.parse_args(argv)
    if options.signed_in and (options.case == PAGE_LOAD or options.proxy != "smartgw"):
        parser.error(f"--signed-in requires {VARIED} or {VARIED_TLS}, and smartgw")
    case = next(case for case in CASES if case.name == options.case)
    proxy = next(proxy for proxy in PROXIES if proxy.name == options.proxy)
    if not proxy.supports(case.name):
        parser.error(f"{proxy.name} does not support {case.name}; use {VARIED}")
    if shutil.which("valgrind") is None:
        parser.error("valgrind is not installed; on Debian and Ubuntu: apt-get install valgrind")
    if not native.build_dir().is_dir():
        parser.error("the data path is not compiled; run: ./run smartgw compile")
    output = Path(sys.prefix, "instructions", f"{case.name}-{proxy.name}")
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    instructions = count(case, proxy, output, signed_in=options.signed_in)
    print(f"{instructions:,.0f} instructions per request")
    for profile in sorted(output.glob("callgrind.*.1")):
        print(f"profile: callgrind_annotate --inclusive=yes {profile}")
    return 0
