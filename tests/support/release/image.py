"""Assembles the container image for tests, without a registry, a container engine or a compiler.

The image has the system files, packages and runtime configuration of infra/docker/Dockerfile, but
it is made of Debian 12 and the running Python, its data path is not compiled, and its NATS comes
from the lock file. tests/e2e/release/test_image.py tests the Dockerfile itself.

The system and the dependencies are cached layers, so a source change costs about two seconds.
`python -m tests.support.release.image` prints the path of an up-to-date archive.
"""

import fcntl
import hashlib
import io
import json
import os
import platform
import re
import shutil
import ssl
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.paths import DOWNLOADS, REPO
from tests.support.release.python_prefix import PYTHON, copy_python

IMAGE = "localhost/smartgw:test"
"""The name under which the archive loads."""

_CACHE = DOWNLOADS / "image"
_DOCKERFILE = REPO / "infra/docker/Dockerfile"
_SYSTEM_SCRIPT = REPO / "infra/docker/system.sh"
_LOCK = REPO / "requirements.lock"
_LIBRARIES = ("crypto", "expat", "mpdec", "sqlite3", "ssl", "z", "zstd")
"""The libraries that Python may need in a newer version than Debian 12 has."""
_VENV = "opt/smartgw"
_SITE_PACKAGES = f"{_VENV}/lib/{PYTHON}/site-packages"
_ENTRY_POINT = f"""\
#!/{_VENV}/bin/python
import sys
from smartgw.__main__ import main
sys.exit(main())
"""


def image_archive() -> Path:
    """Return an archive of the working tree's image for `docker load` or `ctr images import`.

    Skips the calling test unless it runs as root on Debian 12, whose packages it uses.
    """
    if os.geteuid() or platform.freedesktop_os_release().get("VERSION_CODENAME") != "bookworm":
        pytest.skip("assembling the image requires root on Debian 12")
    _CACHE.mkdir(parents=True, exist_ok=True)
    with (_CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        layers = [
            _cached_layer(_SYSTEM_SCRIPT, _install_system),
            _cached_layer(_LOCK, _install_dependencies),
            _project_layer(),
        ]
        # Each checkout has its own archive, which another checkout's tests must not replace.
        checkout = hashlib.sha256(bytes(REPO)).hexdigest()[:12]
        return _write_archive(_CACHE / f"smartgw-{checkout}.tar", layers)


def runtime_config() -> dict[str, Any]:
    """Return the image configuration that the Dockerfile's last stage declares."""
    stage = _DOCKERFILE.read_text().replace("\\\n", "").rpartition("\nFROM ")[2]
    instructions = dict(re.findall(r"(?m)^([A-Z]+) (.+)$", stage))
    options, _, check = instructions["HEALTHCHECK"].partition(" CMD ")
    durations = {
        name.title().replace("-", ""): int(seconds) * 10**9
        for name, seconds in re.findall(r"--([a-z-]+)=(\d+)s", options)
    }
    return {
        "User": instructions["USER"],
        "Env": instructions["ENV"].split(),
        "ExposedPorts": {f"{port}/tcp": {} for port in instructions["EXPOSE"].split()},
        "StopSignal": instructions["STOPSIGNAL"],
        "Healthcheck": {"Test": ["CMD", *json.loads(check)], **durations},
        "Entrypoint": json.loads(instructions["ENTRYPOINT"]),
        "Cmd": json.loads(instructions["CMD"]),
    }


def _cached_layer(recipe: Path, install: Callable[[Path], None]) -> Path:
    """Return the layer that `install` fills, rebuilding it only for a new `recipe` or Python."""
    layer = _CACHE / f"{recipe.stem}-{_digest(recipe)[:12]}-{platform.python_version()}.tar"
    if not layer.exists():
        with tempfile.TemporaryDirectory() as root:
            install(Path(root))
            _pack(Path(root), layer)
    return layer


def _install_system(root: Path) -> None:
    with tempfile.TemporaryDirectory() as prefix:
        copy_python(Path(prefix), _LIBRARIES)
        _run(_SYSTEM_SCRIPT, root, prefix)
    # An OpenSSL that came with Python looks for the trusted certificates in its own folder.
    trusted = root / ssl.get_default_verify_paths().openssl_cafile.lstrip("/")
    if not trusted.is_symlink():
        trusted.parent.mkdir(parents=True, exist_ok=True)
        trusted.symlink_to("/etc/ssl/certs/ca-certificates.crt")


def _install_dependencies(root: Path) -> None:
    python = root / _VENV / "bin/python"
    locked = ("install", "--no-deps", "--require-hashes", "-r", _LOCK)
    _run(sys.executable, "-m", "venv", "--without-pip", root / _VENV)
    if shutil.which("uv"):
        _run("uv", "pip", *locked, "--python", python)
    else:
        _run(sys.executable, "-m", "pip", "--python", python, *locked, "--no-compile")
    _compile(root)
    # The same Python has another path inside the image.
    (root / _VENV / "pyvenv.cfg").write_text("home = /usr/local/bin\n")
    for link in [*python.parent.glob("python*")]:
        link.unlink()
        link.symlink_to(f"/usr/local/bin/{PYTHON}")


def _project_layer() -> Path:
    """Unpack the project's wheel over the previous one, so that unchanged files keep bytecode."""
    root = _CACHE / "project"
    with tempfile.TemporaryDirectory() as folder:
        _run(sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={folder}")
        with zipfile.ZipFile(next(Path(folder).glob("*.whl"))) as wheel:
            files = {root / _SITE_PACKAGES / name: wheel.read(name) for name in wheel.namelist()}
    script = root / _VENV / "bin/smartgw"
    files[script] = _ENTRY_POINT.encode()
    for path in [*root.rglob("*")]:
        if path.is_file() and path.suffix != ".pyc" and path not in files:
            path.unlink()
    for path, content in files.items():
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
    script.chmod(0o755)
    _compile(root)
    return _pack(root, _CACHE / "project.tar")


def _compile(root: Path) -> None:
    _run(sys.executable, "-m", "compileall", "-q", "-s", root, "-p", "/", root / _SITE_PACKAGES)


def _pack(root: Path, layer: Path) -> Path:
    partial = layer.with_suffix(".partial")
    # The image's user must be able to read every file, whatever the umask was.
    _run("tar", "-cf", partial, "--sort=name", "--numeric-owner", "--mode=a+rX", "-C", root, ".")
    return partial.replace(layer)


def _write_archive(archive: Path, layers: list[Path]) -> Path:
    """Write the layers in the format of `docker save`."""
    digests = [_digest(layer) for layer in layers]
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "config": runtime_config(),
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in digests]},
        "history": [{"created_by": layer.name} for layer in layers],
    }
    names = [f"{digest}.tar" for digest in digests]
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": names}]
    partial = archive.with_suffix(".partial")
    with tarfile.open(partial, "w") as tar:
        for name, document in (("manifest.json", manifest), ("config.json", config)):
            content = json.dumps(document).encode()
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
        for name, layer in zip(names, layers, strict=True):
            tar.add(layer, name)
    return partial.replace(archive)


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _run(*command: str | Path) -> None:
    environment = os.environ | {"SMARTGW_COMPILE": "0"}
    environment.pop("PYTHONPYCACHEPREFIX", None)  # bytecode belongs in the image
    subprocess.run(command, cwd=REPO, env=environment, stdout=subprocess.DEVNULL, check=True)


if __name__ == "__main__":
    print(image_archive())
