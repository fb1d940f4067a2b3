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
import tomllib
from collections.abc import Callable, Iterator, Mapping
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

LOCK = "requirements-dev.lock"
EXTRAS = ("gateway", "embedded", "kubernetes", "terminal", "tunnel")
"""Every extra that users run, all of which the gate must scan."""
COMPONENTS = "usr/share/smartgw/components.cdx.json"
"""The path of the component list inside the image."""


def call(*command: str | Path, env: Mapping[str, str] | None = None) -> str:
    """Run a program and return its output."""
    environment = {**os.environ, **(env or {})}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return result.stdout.strip()


def environment(python: str, folder: Path, *install: str | Path) -> Path:
    """Create a virtual environment, run `pip install` in it, and return its Python."""
    call(python, "-m", "venv", folder)
    call(folder / "bin/python", "-m", "pip", "install", "--no-compile", *install)
    return folder / "bin/python"


class Builder:
    """A virtual environment with the locked build tools, in a new directory under `work`."""

    def __init__(self, python: str, source: Path, work: Path) -> None:
        lock = ("--no-deps", "--require-hashes", "-r", source / "infra/release/requirements.lock")
        self._python = environment(python, Path(tempfile.mkdtemp(dir=work)), *lock)

    def sdist(self, source: Path, out: Path) -> Path:
        return self._build("--sdist", source, out, compiled=False)

    def wheel(self, source: Path, out: Path, *, compiled: bool = False) -> Path:
        return self._build("--wheel", source, out, compiled=compiled)

    def locked_wheels(self, lock: Path, out: Path) -> list[Path]:
        """Download the packages in a lock file, building wheels for those that have none."""
        options = ("--no-deps", "--no-build-isolation", "--require-hashes")
        call(self._python, "-m", "pip", "wheel", *options, "-r", lock, "-w", out)
        return [*out.iterdir()]

    def _build(self, kind: str, source: Path, out: Path, *, compiled: bool) -> Path:
        with tempfile.TemporaryDirectory() as output_dir:
            options = (kind, "--no-isolation", "--outdir", output_dir, source)
            call(self._python, "-m", "build", *options, env={"SMARTGW_COMPILE": f"{compiled:d}"})
            (file,) = Path(output_dir).iterdir()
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


def requirements(source: Path) -> str:
    """Return the hashed lock entries that the extras need on any Python version."""
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    groups = (project["dependencies"], *map(project["optional-dependencies"].get, EXTRAS))
    needed = [Requirement(line) for group in groups for line in group]
    for package in needed:
        needed += [dependency for dependency in _dependencies(package) if dependency not in needed]
    names = {canonicalize_name(package.name) for package in needed}
    entries = re.findall(r"(?m)^(\S+)(==.+\n(?: .+\n)+)", (source / LOCK).read_text())
    return "".join(name + rest for name, rest in entries if name in names)


def _dependencies(package: Requirement) -> Iterator[Requirement]:
    try:
        lines = metadata.requires(package.name) or ()
    except metadata.PackageNotFoundError:
        return  # a backport for another Python
    for line in lines:
        extra = re.search(r"extra *== *.([\w.-]+)", line)
        if extra is None or extra[1] in package.extras:
            yield Requirement(line)


def components(builder: Builder, source: Path, wheel: Path, out: Path) -> None:
    """List a wheel's dependencies as pip requirements and as CycloneDX."""
    pins = requirements(source)
    (out / "requirements.txt").write_text(pins)
    with tempfile.TemporaryDirectory() as work:
        # Strip markers, so that the gate also scans packages for other Python versions.
        all_pins = Path(work, "every.txt")
        all_pins.write_text(re.sub(r";[^\\]+", "", pins))
        wheels = builder.locked_wheels(all_pins, Path(work, "wheels"))
        # This fails if the list lacks a package.
        with_extras = f"{wheel}[{','.join(EXTRAS)}]"
        python = environment(sys.executable, Path(work), "--no-index", with_extras, *wheels)
        call(python, "-m", "pip", "uninstall", "--yes", "pip", "setuptools")
        sbom = call(python, "-I", source / "infra/release/components.py")
    (out / "components.cdx.json").write_text(sbom + "\n")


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
        "--format=docker",  # Only Docker's format supports HEALTHCHECK.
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
        sbom = buildah("run", container, "--", "python", "-c", read)
    finally:
        buildah("rm", container)
    (out / "image.cdx.json").write_text(sbom + "\n")
    return name


def install_guide(source: Path) -> str:
    """Return the installation page, with links to other pages replaced by paths in the sdist."""
    page = source.resolve() / "docs/features/releases.md"

    def as_path(link: re.Match[str]) -> str:
        target = (page.parent / link["path"]).resolve()
        return f"{link['text']} (`{target.relative_to(source.resolve())}`)"

    link = r"\[(?P<text>[^]]+)\]\((?P<path>[\w./-]+\.md)(#[\w-]+)?\)"
    return re.sub(link, as_path, page.read_text())
