"""Runs a command as root on a machine where the service user exists and can read the code.

Usage: unshare --mount python -m tests.support.processes.readable_root FOLDER COMMAND...

Only the mount namespace changes: each private parent of the code or of FOLDER is covered with a
public directory, into which the paths that are needed are mounted.
"""

import os
import stat
import subprocess
import sys
from pathlib import Path

from smartgw.base.os.programs import find_nats_server, find_valkey
from smartgw.client.systemd import code_directories

SERVICE_ID = 64_123


def _bind(source: str, target: Path) -> None:
    subprocess.run(["mount", "--no-canonicalize", "--bind", source, target], check=True)


def main(folder: Path, command: list[str]) -> None:
    os.umask(0o022)
    folder.chmod(0o755)
    entries = {"passwd": f"{SERVICE_ID}:{SERVICE_ID}::/:/bin/false", "group": f"{SERVICE_ID}:"}
    for name, entry in entries.items():
        original = Path("/etc", name)
        (folder / name).write_text(f"smartgw:x:{entry}\n{original.read_text()}")
        _bind(str(folder / name), original)
    programs = {Path(path).parent for path in (find_nats_server(), find_valkey())}
    paths = sorted({folder, *programs, *code_directories()})
    handles = {path: os.open(path, os.O_PATH) for path in paths}
    for path, handle in handles.items():
        for parent in reversed(path.parents):
            if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
                subprocess.run(["mount", "-t", "tmpfs", "tmpfs", parent], check=True)
        if not path.exists():
            path.mkdir(parents=True)
            _bind(f"/proc/{os.getpid()}/fd/{handle}", path)
    os.execv(command[0], command)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
