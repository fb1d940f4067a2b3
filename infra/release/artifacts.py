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
from itertools import zip_longest
from pathlib import Path

from smartgw.base.build import installer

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
        pip = (self._python, "-m", "pip")
        options = ("--no-deps", "--no-build-isolation", "--ignore-requires-python")
        # `pip wheel` does not find versions for a newer Python, despite the last option.
        with tempfile.TemporaryDirectory() as downloads:
            call(*pip, "download", *options, "--require-hashes", "-r", lock, "-d", downloads)
            call(*pip, "wheel", *options, "--no-index", "-w", out, *Path(downloads).iterdir())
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


def bundle(source: Path, out: Path) -> None:
    """Add what `./install` needs to the wheels in `out`."""
    installer.write_bundle(source, sorted(out.glob("smart_gateway-*.whl")), out)
    shutil.copyfile(source / "install", out / "install")
    (out / "install").chmod(0o755)


def requirements(source: Path) -> list[str]:
    """Return requirement files for all that `./install` can install, on any Python and platform.

    There are several, because a file can have only one version of each package.
    """
    versions: dict[str, set[str]] = {}
    for lock in installer.LOCKS:
        text = re.sub(r";[^\\]+", "", (source / "infra/locks" / lock).read_text())
        for name, rest in re.findall(r"(?m)^(\S+)(==.+\n(?: .+\n)+)", text):
            versions.setdefault(name, set()).add(name + rest)
    return ["".join(row) for row in zip_longest(*map(sorted, versions.values()), fillvalue="")]


def components(builder: Builder, source: Path, wheel: Path, out: Path) -> None:
    """List a wheel's dependencies as CycloneDX."""
    with tempfile.TemporaryDirectory() as work:
        groups = []
        for number, pins in enumerate(requirements(source)):
            lock = Path(work, f"{number}.txt")
            lock.write_text(pins)
            groups.append(builder.locked_wheels(lock, Path(work, str(number))))
        options = ("--no-index", "--no-deps", "--ignore-requires-python")
        python = environment(sys.executable, Path(work), *options, wheel, *groups[0])
        call(python, "-m", "pip", "uninstall", "--yes", "pip")
        # A second version cannot be installed, but Python finds the metadata of wheels on its path.
        path = os.pathsep.join(str(other) for group in groups[1:] for other in group)
        sbom = call(python, "-P", source / "infra/release/components.py", env={"PYTHONPATH": path})
    (out / "components.cdx.json").write_text(sbom + "\n")


def image(buildah: Callable[..., str], source: Path, base: str, version: str, out: Path) -> str:
    """Build the image with `base` and NATS, both named by digest. Return the name of the image.

    `buildah` runs a command of that program and returns its output.
    """
    name = f"localhost/smartgw:{version}"
    built = json.loads((source / "smartgw/installation/record.json").read_bytes())
    buildah(
        "build",
        "--format=docker",  # Only Docker's format supports HEALTHCHECK.
        f"--file={source}/infra/docker/Dockerfile",
        f"--build-arg=BASE={_by_digest(buildah, base)}",
        f"--build-arg=NATS={_by_digest(buildah, nats_image(source))}",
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


def nats_image(source: Path) -> str:
    """Return the name of the image from which the Dockerfile copies nats-server."""
    dockerfile = (source / "infra/docker/Dockerfile").read_text()
    return dockerfile.partition("\nARG NATS=")[2].split()[0]


def _by_digest(buildah: Callable[..., str], name: str) -> str:
    container = buildah("from", "--quiet", name)
    found = json.loads(buildah("inspect", container))
    buildah("rm", container)
    repository = re.sub(r"(:[\w.-]+)?(@.+)?$", "", found["FromImage"])
    return name if "@" in name else f"{repository}@{found['FromImageDigest']}"


def install_guide(source: Path) -> str:
    """Return the installation page, with links to other pages replaced by paths in the sdist."""
    page = source.resolve() / "docs/start/install.md"

    def as_path(link: re.Match[str]) -> str:
        target = (page.parent / link["path"]).resolve()
        return f"{link['text']} (`{target.relative_to(source.resolve())}`)"

    link = r"\[(?P<text>[^]]+)\]\((?P<path>[\w./-]+\.md)(#[\w-]+)?\)"
    return re.sub(link, as_path, page.read_text())
