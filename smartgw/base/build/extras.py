"""Tells users how to install an extra that they lack."""

import json
import shlex
from importlib.metadata import distribution
from pathlib import Path
from urllib.parse import unquote, urlsplit


def install_command(extras: str) -> str:
    """Return the command that adds `extras`, such as "gateway,embedded", to this installation.

    It names the wheel or clone that was installed (PEP 610), or else a placeholder. Given the
    project's name, pip would ask a public index, where anybody can publish under that name.
    """
    origin = json.loads(distribution("smart-gateway").read_text("direct_url.json") or "{}")
    url = urlsplit(origin.get("url", ""))
    path = Path(unquote(url.path))
    place = str(path) if url.scheme == "file" and path.exists() else "./WHEEL_OR_CLONE"
    editable = ["-e"] if origin.get("dir_info", {}).get("editable") else []
    return shlex.join(["pip", "install", *editable, f"{place}[{extras}]"])
