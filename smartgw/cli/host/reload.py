"""The `ExecReload=` command of a host's unit, which starts the process that replaces the service's.

systemd runs this with the unit's current sandbox and environment, so the new process gets them too.
The reload fails, and the old process keeps serving, unless the new one takes over. See `takeover`.
"""

import os
import sys
from pathlib import Path
from typing import Final

from smartgw.cli.host.unit import TAKEOVER_VARIABLE, read_command
from smartgw_hosts import system

_TIMEOUT: Final = 30.0


def main(unit: Path) -> int:
    command = read_command(unit.read_text())
    reader, writer = os.pipe()
    # systemd notices the end only of its own children, so the new process must lose its parent.
    environment = os.environ | {TAKEOVER_VARIABLE: str(writer)}
    group = system.start_orphan(command, environment, writer)
    os.close(writer)
    is_over = system.wait_until_readable(reader, _TIMEOUT)
    if is_over and os.read(reader, 1):
        return 0
    system.kill_group(group)
    cause = "has exited" if is_over else f"has not connected within {_TIMEOUT:g} s"
    print(f"the new process {cause}, so the old one keeps serving", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
