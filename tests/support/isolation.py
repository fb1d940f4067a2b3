"""Separates the tests, and every program that they start, from the caller's own setup."""

import atexit
import os
import shutil
import tempfile
from pathlib import Path

from tests.support.paths import DOWNLOADS
from tests.support.startup import sitecustomize

_CALLER_TEMP = tempfile.gettempdir()
_CALLER_PREFIXES = ("SMARTGW_", "XDG_", "SUDO_", "KUBECONFIG", "KUBERNETES_", "DOCKER_")
# What package managers and git need in order to reach the caller's package index.
_HOME_FILES = (".condarc", ".gitconfig", ".mambarc", ".netrc", ".npmrc", ".pip/pip.conf")
_CONFIG_FILES = ("conda/.condarc", "git/config", "go/env", "pip/pip.conf", "uv/uv.toml")


def isolate() -> None:
    """Give this process and its children their own home, temporary and system directories.

    Call this before importing the product. The directories are removed when the process exits.
    """
    root = use_new_folders()
    for name in list(os.environ):
        if name.startswith(_CALLER_PREFIXES):
            del os.environ[name]
    # pytest keeps the folders of recent runs for inspection, so they stay outside `root`.
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", _CALLER_TEMP)
    python_path = (str(Path(sitecustomize.__file__).parent), os.environ.get("PYTHONPATH"))
    os.environ.update(
        {
            "XDG_CACHE_HOME": str(DOWNLOADS),
            "npm_config_cache": str(DOWNLOADS / "npm"),
            "MAMBA_ROOT_PREFIX": str(DOWNLOADS / "mamba"),
            "PYTHONPATH": os.pathsep.join(filter(None, python_path)),
            sitecustomize.ROOT_VARIABLE: str(root / "system"),
            # No test may reach the default CA. The ACME client uses `requests`, which accepts a
            # proxy for a single origin. Machines in namespaces have no route to the CA.
            "https://acme-v02.api.letsencrypt.org_proxy": f"http://{sitecustomize.CLOSED_ENDPOINT}",
        }
    )
    sitecustomize.install()


def use_new_folders() -> Path:
    """Switch to a new home and a new temporary directory, and return the latter."""
    # Short names leave room for the paths of Unix sockets.
    root = Path(tempfile.mkdtemp(prefix="t", dir=_CALLER_TEMP))
    atexit.register(shutil.rmtree, root, ignore_errors=True)
    home = root / "home"
    home.mkdir()
    # Some tests run programs as another user, who needs a temporary directory too.
    root.chmod(0o1777)
    config = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    _link(_HOME_FILES, Path.home(), home)
    _link(_CONFIG_FILES, config, home / ".config")
    os.environ["HOME"] = str(home)
    os.environ["TMPDIR"] = str(root)  # where commands look for running gateways
    tempfile.tempdir = None
    return root


def _link(names: tuple[str, ...], source: Path, target: Path) -> None:
    """Link to the files that exist. They may hold passwords, so they are never copied."""
    for name in names:
        if os.path.exists(source / name):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            (target / name).symlink_to((source / name).resolve())
