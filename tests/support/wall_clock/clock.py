"""A wall clock that a test can move for whole machines, including OpenSSL, Valkey and NATS.

`stepped_clock.py` reaches only Python code, and libfaketime does not reach Go programs. Monotonic
clocks and the times of files stay real.
"""

import re
import struct
import subprocess
import time
from pathlib import Path

from smartgw.base.os.programs import NATS_VARIABLE, find_nats_server


class WallClock:
    """The clock of all programs that are started with `environment`. Needs gcc on x86-64."""

    def __init__(self, folder: Path) -> None:
        self._offset = 0
        self._file = folder / "offset"
        self._file.touch()
        self.advance(days=0)
        library = folder / "clock.so"
        _compile("preload.c", library, "-shared", f'-DOFFSET_FILE="{self._file}"')
        nats = find_nats_server()
        symbols = subprocess.check_output(["nm", nats], text=True)
        (pointer,) = re.findall(r"^(\w+) . runtime\.vdsoClockgettimeSym$", symbols, re.MULTILINE)
        loader = folder / "nats-server"
        _compile(
            "go_loader.c", loader, "-pie", f'-DPROGRAM="{nats}"', f"-DCLOCK_POINTER=0x{pointer}"
        )
        self.environment = {"LD_PRELOAD": str(library), NATS_VARIABLE: str(loader)}

    def now(self) -> float:
        return time.time() + self._offset

    def advance(self, *, days: int) -> None:
        self._offset += days * 86_400
        with self._file.open("r+b") as file:  # truncating it would crash the programs that map it
            file.write(struct.pack("q", self._offset))


def _compile(source: str, output: Path, *options: str) -> None:
    path = Path(__file__).with_name(source)
    subprocess.run(["gcc", "-O2", "-fPIC", "-Wl,-z,now", *options, "-o", output, path], check=True)
