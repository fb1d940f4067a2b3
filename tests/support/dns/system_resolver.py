"""A gateway in its own mount namespace, where the system resolver is a test name server."""

import os
import subprocess
from pathlib import Path

from tests.support.gateways.gateway import Gateway
from tests.support.processes.servers import find_binary

NEEDS_ROOT = "needs root and a mount namespace, because the system resolver only uses port 53"
_IN_NAMESPACE = ("unshare", "--mount", "sh", "-c")
_MOUNT = 'mount --bind "$0" /etc/resolv.conf'


class GatewayWithResolver(Gateway):
    """A gateway whose /etc/resolv.conf is replaced by `resolver`."""

    resolver: Path

    def command(self) -> list[str]:
        script = f'{_MOUNT} && exec "$@"'
        return [*_IN_NAMESPACE, script, str(self.resolver), *super().command()]


def can_replace_resolver(path: Path) -> bool:
    """Return whether this process may mount an existing file over /etc/resolv.conf."""
    find_binary("unshare")
    probe = subprocess.run([*_IN_NAMESPACE, _MOUNT, str(path)], capture_output=True)
    return os.getuid() == 0 and not probe.returncode


def name_server_address() -> tuple[str, int]:
    """Return an address with port 53 that no other test process uses."""
    pid = os.getpid()
    return f"127.53.{pid >> 8 & 255}.{pid & 255}", 53
