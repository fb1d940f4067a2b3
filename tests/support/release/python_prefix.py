"""Stands in for the /usr/local of the official Python image, which tests cannot pull."""

import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"


def copy_python(prefix: Path, libraries: Iterable[str]) -> None:
    """Copy the running Python to `prefix`, stripped, and with pip as its only package.

    Some builds, such as conda-forge's, bring their own shared libraries. `libraries` names those
    to copy, as in "ssl". The system has to provide the others.
    """
    source = Path(sys.base_prefix)
    unwanted = shutil.ignore_patterns("site-packages", "__pycache__", "test", "*.a")
    for folder in (f"include/{PYTHON}", f"lib/{PYTHON}"):
        shutil.copytree(source / folder, prefix / folder, ignore=unwanted)
    for name in (PYTHON, *libraries):
        for library in source.glob(f"lib/lib{name}.so.*"):
            shutil.copy(library, prefix / "lib", follow_symlinks=False)
    (prefix / "bin").mkdir()
    program = Path(shutil.copy(source / "bin" / PYTHON, prefix / "bin"))
    subprocess.run(
        ["strip", program, *prefix.rglob("*.so"), *prefix.glob("lib/*.so.*")], check=True
    )
    (pip,) = prefix.glob(f"lib/{PYTHON}/ensurepip/_bundled/pip-*.whl")
    shutil.unpack_archive(pip, prefix / f"lib/{PYTHON}/site-packages", "zip")
