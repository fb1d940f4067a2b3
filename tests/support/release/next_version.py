"""Builds and runs a later version of the gateway, for tests of upgrades and rollbacks."""

import shutil
import sys
import sysconfig
import venv
from pathlib import Path

from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.gateways.generations import Successor, exit_code
from tests.support.paths import REPO

_ADDITIONS = (
    (
        "features/apps/records.py",
        "    plain_http: Annotated[",
        '    novelty: Annotated[bool, OPTIONAL, Writable(description="New.")] = False',
    ),
    (
        "features/apps/api/apps.py",
        "    plain_http: bool",
        "    novelty: bool = Field(examples=[False])",
    ),
    ("proxy/plugins/registry.py", '    "compress": ', '    "novelty": CompressPlugin,'),
)
"""A file, the start of one of its lines, and the line to insert before it."""
_EDITS = (
    *((name, anchor, f"{line}\n{anchor}") for name, anchor, line in _ADDITIONS),
    (
        "features/apps/kinds.py",
        "version=3,\n        version_of=lambda app: ",
        "version=4,\n        version_of=lambda app: 4 if app.novelty else ",
    ),
)


def build_next_version(folder: Path) -> str:
    """Return a Python that runs the working tree with an app field and a plugin named `novelty`.

    The field is added as docs/internals/architecture.md describes.
    """
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    dependencies = sysconfig.get_path("purelib")
    (packages / "dependencies.pth").write_text(f"import site; site.addsitedir({dependencies!r})\n")
    shutil.copytree(
        REPO / "smartgw", packages / "smartgw", ignore=shutil.ignore_patterns("*.so", "*.pyc.*")
    )
    for name, old, new in _EDITS:
        file = packages / "smartgw" / name
        source = file.read_text()
        assert old in source, f"{name} has changed; update _EDITS"
        file.write_text(source.replace(old, new, 1))
    return str(folder / "bin/python")


class VersionedGateway(Gateway):
    """A gateway that runs in the environment of the `python` interpreter."""

    python = sys.executable

    def command(self) -> list[str]:
        # Without -P, each interpreter would import from the current checkout.
        return [self.python, "-P", *super().command()[1:]]


class VersionedSuccessor(VersionedGateway, Successor):
    """A gateway that takes over from its predecessor."""


def refused_takeover(running: Gateway, python: str = sys.executable) -> str:
    """Start a successor that must leave the running gateway in place, and return its last line."""
    aborted = running.log().count("continuing to serve")
    successor = VersionedSuccessor(running)
    successor.python = python
    try:
        successor.spawn()
        assert exit_code(successor) != 0
        wait_until(lambda: running.log().count("continuing to serve") > aborted)
        return successor.log().splitlines()[-1]
    finally:
        successor.stop()
