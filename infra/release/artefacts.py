"""Builds the files of a release. Each function writes into the folder `out`.

All raise CalledProcessError or OSError if a tool fails or is missing.
"""

import gzip
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

EXTRAS = "gateway,embedded,terminal"
"""All that users run, so all that the gate has to see."""
COMPONENTS = "usr/share/smartgw/components.cdx.json"
"""Where the image has its list."""


def call(*command: str | Path, env: Mapping[str, str] | None = None) -> str:
    """Run a program and return its output."""
    environment = {**os.environ, **(env or {})}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return done.stdout.strip()


def environment(python: str, folder: Path, *install: str | Path) -> Path:
    """Make an environment with these arguments of `pip install`. Return its Python."""
    call(python, "-m", "venv", folder)
    call(folder / "bin/python", "-m", "pip", "install", "--no-compile", *install)
    return folder / "bin/python"


class Builder:
    """One Python with the locked build tools, in a new folder below `work`."""

    def __init__(self, python: str, source: Path, work: Path) -> None:
        lock = ("--no-deps", "--require-hashes", "-r", source / "infra/release/requirements.lock")
        self._python = environment(python, Path(tempfile.mkdtemp(dir=work)), *lock)

    def sdist(self, source: Path, out: Path) -> Path:
        return self._build("--sdist", source, out, compiled=False)

    def wheel(self, source: Path, out: Path, *, compiled: bool = False) -> Path:
        return self._build("--wheel", source, out, compiled=compiled)

    def _build(self, kind: str, source: Path, out: Path, *, compiled: bool) -> Path:
        with tempfile.TemporaryDirectory() as made:
            options = (kind, "--no-isolation", "--outdir", made, source)
            call(self._python, "-m", "build", *options, env={"SMARTGW_COMPILE": f"{compiled:d}"})
            (file,) = Path(made).iterdir()
            return Path(shutil.move(file, out / file.name))


def unpack(sdist: Path, folder: Path) -> Path:
    """Unpack an sdist below a folder, and return its root."""
    call("tar", "-xf", sdist, "-C", folder)
    return folder / sdist.name.removesuffix(".tar.gz")


def chart(clone: Path, version: str, out: Path) -> None:
    """Pack the chart in the form of `helm package`, with the time of the commit."""
    command = ("git", "archive", "--prefix=smartgw/", "HEAD")
    archive = subprocess.check_output(command, cwd=clone / "infra/helm")
    (out / f"smartgw-{version}.tgz").write_bytes(gzip.compress(archive, mtime=0))


def components(source: Path, wheel: Path, out: Path) -> None:
    """List what a wheel installs with the locked versions, as CycloneDX and as constraints."""
    lock = (source / "requirements-dev.lock").read_text()
    constraints = out / "constraints.txt"
    pins = re.findall(r"^(\S+)==(.+) \\$", lock, re.MULTILINE)
    constraints.write_text("".join(f"{name}=={rest}\n" for name, rest in pins))
    with tempfile.TemporaryDirectory() as work:
        python = environment(sys.executable, Path(work), "-c", constraints, f"{wheel}[{EXTRAS}]")
        call(python, "-m", "pip", "uninstall", "--yes", "pip", "setuptools")
        bill = call(python, "-I", source / "infra/release/components.py")
    (out / "components.cdx.json").write_text(bill + "\n")
    used = {component["name"] for component in json.loads(bill)["components"]}
    constraints.write_text("".join(f"{name}=={rest}\n" for name, rest in pins if name in used))


def image(buildah: Callable[..., str], source: Path, base: str, version: str, out: Path) -> str:
    """Build the image with `base`, named by its digest. Return the name of the image.

    `buildah` runs a command of that program and returns its output.
    """
    container = buildah("from", "--quiet", base)
    found = json.loads(buildah("inspect", container))
    buildah("rm", container)
    repository = re.sub(r"(:[\w.-]+)?(@.+)?$", "", found["FromImage"])
    pinned = base if "@" in base else f"{repository}@{found['FromImageDigest']}"
    name = f"localhost/smartgw:{version}"
    built = json.loads((source / "smartgw/installation/record.json").read_bytes())
    buildah(
        "build",
        "--format=docker",  # HEALTHCHECK is a word of Docker's format alone.
        f"--file={source}/infra/docker/Dockerfile",
        f"--build-arg=BASE={pinned}",
        f"--label=org.opencontainers.image.version={version}",
        f"--label=org.opencontainers.image.revision={built['commit']}",
        f"--tag={name}",
        str(source),
    )
    buildah("push", "--quiet", name, f"docker-archive:{out}/smartgw-{version}.image.tar:{name}")
    container = buildah("from", "--pull-never", name)
    try:
        read = f"print(open('/{COMPONENTS}').read())"
        bill = buildah("run", container, "--", "python", "-c", read)
    finally:
        buildah("rm", container)
    (out / "image.cdx.json").write_text(bill + "\n")
    return name
