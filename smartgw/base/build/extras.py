"""Says how to install a missing optional dependency."""

import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
lazy from importlib import metadata
lazy from urllib.parse import urlsplit
lazy from urllib.request import url2pathname

lazy from smartgw.base.build.installer import BUNDLE

_HOST_EXTRAS = {"tunnel", "containers", "kubernetes", "terminal"}


def role_for(extras: str) -> str:
    """Return the smallest of the installer's roles that has `extras`."""
    return "host" if set(filter(None, extras.split(","))) <= _HOST_EXTRAS else "gateway"


def installed_role() -> str | None:
    """Return the role that the installer created this environment for, or None if it did not."""
    environment = Path(sys.prefix)
    return environment.name.rpartition("-")[2] if (environment / BUNDLE).is_dir() else None


def build_tools_command() -> str:
    """Return the command that installs a C compiler, and the headers of a system's own Python.

    The unversioned packages have the headers of the system's default Python, which may be older.
    """
    if shutil.which("dnf") and not shutil.which("apt-get"):
        command, suffix = "dnf install -y gcc", "devel"
    else:
        command, suffix = "apt-get update && apt-get install -y gcc libc6-dev", "dev"
    headers = f" python3.{sys.version_info.minor}-{suffix}" if is_system_python() else ""
    return command + headers


def is_system_python() -> bool:
    """Return whether this Python is a system package. Others, such as conda's, include headers."""
    return sys.base_prefix == "/usr"


def install_command(extras: str) -> str:
    """Return the command that installs `extras`, such as "gateway,embedded"."""
    if command := _pip_command(extras):
        return subprocess.list2cmdline(command) if sys.platform == "win32" else shlex.join(command)
    return f"./install --role {role_for(extras)} (in a clone or a release)"


def _pip_command(extras: str) -> list[str] | None:
    """Return the command that adds extras to an installation that pip or uv made from a path.

    It names that path, because anyone could own the project's name on a public index.
    """
    if installed_role() is not None:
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
