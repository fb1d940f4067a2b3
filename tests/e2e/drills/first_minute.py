"""Measures the time until `./run demo` is READY in a fresh clone with an empty HOME (17.29).

`python -m tests.e2e.drills.first_minute` requires uv on the PATH and access to the package index.
It tries pip and uv, with and without a C compiler, and with the default ports free or in use.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path

from tests.e2e.drills.ready import MAX_SECONDS
from tests.support.demo import demo_request
from tests.support.paths import REPO

MAX_FIRST_START_SECONDS = 60.0
DEFAULT_PORTS = 4222, 8080, 9080
_COMPILER = re.compile(r"(^|-)(cc|gcc|clang|tcc|c89|c99|[cg]\+\+)($|-)")


def _programs(folder: Path, *, uv: bool, compiler: bool) -> str:
    """Return a PATH with this machine's programs, optionally without uv or a compiler."""
    found = {path.name: path for path in Path("/usr/bin").iterdir()}
    found |= {"python3": Path(sys.executable).resolve(), "uv": Path(str(shutil.which("uv")))}
    folder.mkdir()
    for name, path in found.items():
        if (uv or name != "uv") and (compiler or not _COMPILER.search(name)):
            (folder / name).symlink_to(path)
    return str(folder)


def _until_ready(clone: Path, environment: dict[str, str]) -> float:
    """Start the demo, write to an app, and stop the demo. Return the seconds until READY."""
    begun = time.monotonic()
    with subprocess.Popen(
        ["./run", "demo"], cwd=clone, env=environment, stdout=subprocess.PIPE, text=True
    ) as demo:
        try:
            assert demo.stdout is not None
            assert "READY\n" in demo.stdout  # reads the output up to that line
            seconds = time.monotonic() - begun
            facts = json.loads((clone / ".demo/demo.json").read_text())
            assert demo_request(facts, "/counter", "POST")[0] == 200
        finally:
            demo.send_signal(signal.SIGINT)
    return seconds


def _start_twice(*, uv: bool, compiler: bool, ports_in_use: bool) -> tuple[float, float]:
    """Return the duration of the first and second start in seconds."""
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        for port in DEFAULT_PORTS if ports_in_use else ():
            with suppress(OSError):  # the port is already in use
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
        clone = Path(home, "clone")
        subprocess.run(["git", "clone", "--quiet", REPO, clone], check=True)
        path = _programs(Path(home, "bin"), uv=uv, compiler=compiler)
        environment = {name: value for name, value in os.environ.items() if "CACHE" not in name}
        environment |= {"HOME": home, "PATH": path}
        return _until_ready(clone, environment), _until_ready(clone, environment)


def main() -> int:
    """Run the drill and return 0 if every start is fast enough."""
    if shutil.which("uv") is None:
        print("skipped: uv is not installed")
        return 0
    found = []
    for uv, compiler, ports_in_use in product((False, True), repeat=3):
        found.append(_start_twice(uv=uv, compiler=compiler, ports_in_use=ports_in_use))
        label = f"{'uv' if uv else 'pip'}, {'a' if compiler else 'no'} compiler"
        label += f", ports {'taken' if ports_in_use else 'free'}"
        print("{}: {:.1f} s, then {:.1f} s".format(label, *found[-1]), flush=True)
    first, second = map(max, zip(*found, strict=True))
    print(f"READY after at most {first:.1f} s, the second time {second:.1f} s")
    return 0 if first <= MAX_FIRST_START_SECONDS and second <= MAX_SECONDS else 1


if __name__ == "__main__":
    sys.exit(main())
