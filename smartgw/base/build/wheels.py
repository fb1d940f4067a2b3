"""Turns compiled modules into wheels."""

import base64
import hashlib
import io
import json
import platform
import re
import sys
import zipfile
from pathlib import Path

from smartgw.base.build import record

OLDEST_GLIBC = 17
"""glibc 2.17, the oldest manylinux tag that installers support on Arm."""
PURE_SUFFIX = "-py3-none-any.whl"
LOCAL_BUILD = "0local"
"""The build tag of a wheel that a gateway has compiled."""


def wheel_tag(compiled: Path) -> str:
    """Return the tag for the libraries in a folder, with the glibc that they need (PEP 600)."""
    needed = [
        int(minor)
        for library in compiled.rglob("*.so")
        for minor in re.findall(rb"\0GLIBC_2\.(\d+)", library.read_bytes())
    ]
    system = f"manylinux_2_{max(OLDEST_GLIBC, *needed)}" if needed else "linux"
    python = f"cp{sys.version_info.major}{sys.version_info.minor}"
    return f"{python}-{python}{sys.abiflags}-{system}_{platform.machine()}"


def add_compiled(name: str, pure: bytes, build: Path) -> tuple[str, bytes]:
    """Return the name and content of a pure wheel with `native.build_dir()` added to it.

    The result is reproducible, so its checksum stays valid when the gateway restarts.
    """
    with zipfile.ZipFile(io.BytesIO(pure)) as archive:
        files = {path: archive.read(path) for path in archive.namelist()}
    root = build.parents[1]
    compiled = record.hash_files(build, root)
    files |= {path: (root / path).read_bytes() for path in sorted(compiled)}
    build_record = record.BuildRecord(**json.loads(files[record.RECORD]) | {"compiled": compiled})
    files[record.RECORD] = build_record.as_json().encode()

    project = name.removesuffix(PURE_SUFFIX)
    tag = wheel_tag(build)
    files[f"{project}.dist-info/WHEEL"] = (
        "Wheel-Version: 1.0\nGenerator: smartgw\nRoot-Is-Purelib: false\n"
        f"Build: {LOCAL_BUILD}\nTag: {tag}\n"
    ).encode()
    index = f"{project}.dist-info/RECORD"
    del files[index]
    rows = "".join(_index_row(path, content) for path, content in files.items())
    files[index] = f"{rows}{index},,\n".encode()

    output = io.BytesIO()
    with zipfile.ZipFile(output, "w") as archive:
        for path, content in files.items():
            archive.writestr(zipfile.ZipInfo(path), content, zipfile.ZIP_DEFLATED)
    return f"{project}-{LOCAL_BUILD}-{tag}.whl", output.getvalue()


def _index_row(path: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=")
    return f"{path},sha256={digest.decode()},{len(content)}\n"
