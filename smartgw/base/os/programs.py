"""Finds the programs that the `embedded` extra installs."""

import os
import shutil
import sysconfig


def find_nats_server() -> str | None:
    """Return the path of the bundled or system nats-server, or None."""
    scripts = sysconfig.get_path("scripts")
    path = os.pathsep.join((scripts, os.environ.get("PATH", os.defpath)))
    return shutil.which("nats-server", path=path)
