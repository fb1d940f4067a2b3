"""Builds the pip command that installs a missing extra."""

import json
import shlex
import shutil
import sysconfig
from importlib.metadata import distribution
from pathlib import Path
from urllib.parse import unquote, urlsplit


def install_command(extras: str) -> str:
    """Return the command that adds `extras`, such as "gateway,embedded", to this installation.

    The command refers to the installed wheel or clone (PEP 610), or to a placeholder. It avoids the
    project name, because pip would resolve it on a public index where anyone could publish under
    it.
    """
    origin = json.loads(distribution("smart-gateway").read_text("direct_url.json") or "{}")
    url = urlsplit(origin.get("url", ""))
    path = Path(unquote(url.path))
    source = str(path) if url.scheme == "file" and path.exists() else "./WHEEL_OR_CLONE"
    editable = ["-e"] if origin.get("dir_info", {}).get("editable") else []
    return shlex.join([_pip(), "install", *editable, f"{source}[{extras}]"])


def _pip() -> str:
    """Return this environment's pip, with its full path if `pip` would run a different one."""
    own = shutil.which("pip", path=sysconfig.get_path("scripts"))
    return own if own and own != shutil.which("pip") else "pip"
