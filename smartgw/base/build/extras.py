"""Says how to install a missing optional dependency."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

_HOST_EXTRAS = {"tunnel", "containers", "kubernetes", "terminal"}


def install_command(extras: str) -> str:
    """Return the command that installs `extras`, such as "gateway,embedded"."""
    if command := _pip_command(extras):
        return subprocess.list2cmdline(command) if sys.platform == "win32" else shlex.join(command)
    role = "host" if set(extras.split(",")) <= _HOST_EXTRAS else "gateway"
    return f"./install --role {role} (in a clone or a release)"


def _pip_command(extras: str) -> list[str] | None:
    """Return the command that adds extras to an installation that pip or uv made from a path.

    It names that path, because anyone could own the project's name on a public index.
    """
    # Every command imports this module, and these are slow to load.
    from importlib import metadata
    from urllib.parse import urlsplit
    from urllib.request import url2pathname

    from smartgw.base.build.installer import BUNDLE

    managed_by_installer = Path(sys.prefix, BUNDLE).is_dir()
    if managed_by_installer:
        return None
    try:
        distribution = metadata.distribution("smart-gateway")
    except metadata.PackageNotFoundError:
        return None
    origin = json.loads(distribution.read_text("direct_url.json") or "{}")  # PEP 610
    url = urlsplit(origin.get("url", ""))
    source = Path(url2pathname(url.path))
    if url.scheme != "file" or not source.exists():
        return None

    if (distribution.read_text("INSTALLER") or "").strip() == "uv":
        command = ["uv", "pip", "install", "--python", sys.executable]  # it may have no pip
    else:
        command = [sys.executable, "-m", "pip", "install"]
    if origin.get("dir_info", {}).get("editable"):
        command.append("-e")
    return [*command, f"{source}[{extras}]"]
