"""CPU time, wakeups and memory of each process of an installation without traffic."""

import argparse
import socket
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from tests.bench import installation, proc


def _measure(roots: dict[str, int], seconds: float) -> None:
    """Print a row for each process, and the total of each machine."""
    trees = {name: proc.tree(root) for name, root in roots.items()}
    pids = [pid for tree in trees.values() for pid in tree]
    cpu = {pid: proc.cpu_seconds([pid]) for pid in pids}
    wakeups = {pid: proc.wakeups(pid) for pid in pids}
    time.sleep(seconds)
    rows = {
        pid: (
            100 * (proc.cpu_seconds([pid]) - cpu[pid]) / seconds,
            (proc.wakeups(pid) - wakeups[pid]) / seconds,
            proc.memory(pid, descendants=False).pss,
        )
        for pid in pids
    }
    print(f"{'':24}{'% of a core':>12}{'wakeups/s':>12}{'PSS, MiB':>12}")
    line = "{:8}{:16}{:12.2f}{:12.1f}{:12.1f}"
    for name, tree in trees.items():
        for pid in tree:
            print(line.format(name, installation.role(pid), *rows[pid]))
        if len(tree) > 1:
            columns = zip(*(rows[pid] for pid in tree), strict=True)
            print(line.format(name, "total", *map(sum, columns)))


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and print its figures."""
    parser = argparse.ArgumentParser("./run bench idle", description=__doc__)
    parser.add_argument("--machines", type=int, default=1)
    parser.add_argument("--workers", type=int, help="per machine (default: as `init` chooses)")
    parser.add_argument("--settle", type=float, default=20, help="seconds before measuring")
    parser.add_argument("--seconds", type=float, default=60, help="seconds to measure for")
    args = parser.parse_args(argv)
    with (
        tempfile.TemporaryDirectory(prefix="idle") as folder,
        socket.create_server(("127.0.0.1", 0)) as app,
        installation.running(
            Path(folder), app.getsockname()[1], machines=args.machines, workers=args.workers
        ) as roots,
    ):
        time.sleep(args.settle)
        _measure(roots, args.seconds)
    return 0
