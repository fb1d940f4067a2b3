"""Generates a Python client with default options. Needs a package index."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.processes.third_party import install_in_venv

GENERATOR = "openapi-python-client==0.29.1"


def generate_python_client(folder: Path, *source: str | Path) -> Path:
    """Install the generator in `folder/venv`, and return the project that it generates.

    Args:
        source: The generator's `--url` or `--path` option.
    """
    programs = folder / "venv/bin"
    subprocess.run([sys.executable, "-m", "venv", folder / "venv"], check=True)
    install_in_venv(programs / "python", GENERATOR)
    # The generator formats its output with the ruff that was installed with it.
    env = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
    subprocess.run(["openapi-python-client", "generate", *source], cwd=folder, env=env, check=True)
    return folder / "smart-gateway-client"
