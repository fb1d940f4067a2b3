"""Builds the locked ngh2 from source with AddressSanitizer and UBSan, and fuzzes it.

Set NGHTTP2_SOURCE to a directory of nghttp2's source code to replace the copy that ngh2 bundles.
"""

import json
import os
import re
import shutil
import subprocess
import venv
from pathlib import Path

import pytest

from infra.release.artifacts import call, unpack
from infra.release.components import NGHTTP2_VERSIONS
from tests.support.fuzzing import http2
from tests.support.paths import DATA_DIR, REPO
from tests.support.plugins.searches import Search

pytestmark = [
    pytest.mark.external,
    pytest.mark.needs("gcc"),
    pytest.mark.timeout(1200),
]

# Cython's free lists would hide a use after free.
_FLAGS = "-O1 -g1 -fsanitize=address,undefined -fno-sanitize-recover=all -DCYTHON_USE_FREELISTS=0"
_CONSTRAINTS = str(DATA_DIR / "ngh2-build-constraints.txt")
# Which of these variables applies to build dependencies depends on the version of pip.
_PINNED_BUILD = {"PIP_CONSTRAINT": _CONSTRAINTS, "PIP_BUILD_CONSTRAINT": _CONSTRAINTS}


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of an environment that has only pip."""
    folder = tmp_path_factory.mktemp("environment")
    venv.create(folder, with_pip=True, symlinks=True)
    return folder / "bin/python"


@pytest.fixture(scope="module")
def sdist(python: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source distribution, verified against the lock file."""
    folder = tmp_path_factory.mktemp("sdist")
    (pin,) = re.findall(r"(?m)^ngh2==(?:.*\\\n)+.*", (REPO / "requirements.lock").read_text())
    requirements = folder / "requirements.txt"
    requirements.write_text(pin)
    download = (python, "-m", "pip", "download", "--no-binary=ngh2", "-r", requirements)
    subprocess.run([*download, "-d", folder], env=os.environ | _PINNED_BUILD, check=True)
    return next(folder.glob("*.tar.gz"))


def test_the_release_scans_the_nghttp2_that_is_bundled(sdist: Path, tmp_path: Path) -> None:
    source = unpack(sdist, tmp_path)
    version = NGHTTP2_VERSIONS[source.name.removeprefix("ngh2-")]
    assert f"nghttp2 VERSION {version} " in (source / "vendor/nghttp2/CMakeLists.txt").read_text()


@pytest.mark.search
def test_corrupted_frames_cause_no_memory_error(
    python: Path, sdist: Path, search: Search, tmp_path: Path
) -> None:
    source = unpack(sdist, tmp_path)
    if replacement := os.environ.get("NGHTTP2_SOURCE"):
        shutil.rmtree(source / "vendor/nghttp2")
        shutil.copytree(replacement, source / "vendor/nghttp2")
    install = [str(python), "-m", "pip", "install", "--config-settings=cmake.build-type=Debug"]
    build_variables = {"CC": "gcc", "CFLAGS": _FLAGS, "CMAKE_BUILD_PARALLEL_LEVEL": "1"}
    subprocess.run(
        [*install, "--no-cache-dir", source],
        env=os.environ | _PINNED_BUILD | build_variables,
        check=True,
    )
    (library,) = source.glob("build/**/libnghttp2.a")
    (binding,) = python.parents[1].glob("lib/*/site-packages/ngh2/_core.*.so")
    assert all(b"__asan_report_load" in file.read_bytes() for file in (library, binding))

    variables = {
        "LD_PRELOAD": call("gcc", "-print-file-name=libasan.so"),
        "ASAN_OPTIONS": "detect_leaks=0",  # Python does not free everything when it exits
        "PYTHONMALLOC": "malloc",  # the sanitizer cannot see into Python's own allocator
    }
    conversations = search.length(short=3_000, long=100_000)
    fuzzer = [str(python), "-P", http2.__file__, str(search.seed), str(conversations)]
    result = subprocess.run(fuzzer, env=variables, capture_output=True, text=True)
    last_line = result.stdout.strip().rpartition("\n")[2]
    assert result.returncode == 0, f"repeat with --search --seed {last_line}\n{result.stderr}"
    print(last_line)
    reached = json.loads(last_line).keys()
    assert reached >= {"ResponseReceived", "DataReceived", "TrailersReceived", "GoAwayReceived"}
