"""Hatchling build hook that adds the build record and the compiled data path.

A wheel built from the sdist, as `python -m build` does, is compiled if the toolchain is available.
A wheel built from a clone is not, so `pip install .` takes seconds. Set SMARTGW_COMPILE to 1 or 0
to override this. Editable installs get neither addition.
"""

import os
import re
import sys
import tempfile
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

# The source that is being built, not a version that may be installed.
sys.path.insert(0, str(Path(__file__).parents[2]))

from smartgw.base.build import compiler, native, record, wheels


class BuildHook(BuildHookInterface):  # type: ignore[type-arg]
    """Called for the sdist, for wheels and for editable installs."""

    def dependencies(self) -> list[str]:
        if not self._compiles():
            return []
        lock = Path(__file__).with_name("requirements.lock").read_text()
        return re.findall(r"^(?:mypy|setuptools)==\S+", lock, re.MULTILINE)

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._work = tempfile.TemporaryDirectory()
        if version == "editable":
            return
        work = Path(self._work.name)
        tools = {"hatchling": metadata.version("hatchling")}
        if self._compiles():
            self.app.display_waiting("compiling the data path takes a few minutes ...")
            compiler.build(work / native.LIBRARY / native.build_dir().name)
            tools |= compiler.versions()
            build_data.update(pure_python=False, tag=wheels.wheel_tag(work))
        built = replace(record.from_source(), compiled=record.hash_files(work, work), tools=tools)
        (work / record.RECORD).parent.mkdir(parents=True)
        (work / record.RECORD).write_text(built.as_json())
        for name in (*sorted(built.compiled), record.RECORD):
            build_data["force_include"][str(work / name)] = name

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._work.cleanup()

    def _compiles(self) -> bool:
        if self.target_name != "wheel":
            return False
        if wanted := os.environ.get("SMARTGW_COMPILE"):
            if wanted not in ("0", "1"):
                raise ValueError(f"SMARTGW_COMPILE is {wanted!r}; it must be 0 or 1")
            return wanted == "1"
        if not Path(self.root, "PKG-INFO").exists():
            return False
        if missing := compiler.missing_prerequisite():
            self.app.display_warning(f"the data path is not compiled: {missing}")
        return not missing
