"""Compiles the modules listed in `native.py`, for `smartgw compile` and for wheels.

Builds are reproducible: the same source and tools produce identical output in any directory. CC,
CPPFLAGS, CFLAGS and LDFLAGS are honored as in make.
"""

import json
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

from smartgw.base.build import native
from smartgw.base.build.extras import build_tools_command, install_command, is_system_python
from smartgw.base.os.resources import has_memory_to_compile

# Building a wheel also imports this module on Windows.
lazy from smartgw.base.os.scratch import ScratchFolder

_MYPYC_SCRIPT = """
import gc, json, sys

gc.disable()  # it finds little, and takes a tenth of the time
from mypyc.build import mypycify

name, *files = sys.argv[1:]
library, *stubs = mypycify(["--config-file=mypy.ini", *files], opt_level="1", debug_level="0",
                           group_name=name, multi_file=True)
options = [*library.extra_compile_args, *(f"-I{folder}" for folder in library.include_dirs)]
with open("made.json", "w") as made:
    json.dump([options, library.sources, {stub.name: stub.sources[0] for stub in stubs}], made)
"""
"""Script that generates a C file and an import stub for each module, and lists them in `made.json`.
-O1 produces code as fast as -O2 in 75% of the build time, while -Og slows requests by 4%.
"""
_OPTIONS = ("-fvisibility=hidden", "-fno-plt", "-w")
"""The first two flags let calls between modules bypass the dynamic linker's tables."""
_GLUE_FUNCTIONS = re.compile(
    r"^ *(?=(char CPyDef_\w+___top_level__|PyObject \*(CPyPy_|CPyDef_\w+_gen_)\w+)\(.*\{$"
    r"|(int CPyExec_\w+|\w+_([gs]et_\w+|gen_\w+|traverse|vtable_setup))\(.*\)$)",
    re.MULTILINE,
)
"""Matches module initializers, Python-facing wrappers and coroutine code. Leaving these functions
unoptimized cuts the build time by 20%.
"""
_UNIT_BYTES = 600_000
"""Bytes of C source per compiler invocation, which trades startup overhead against memory use."""
_SKIPPED_PASSES = (
    "cprop-registers",
    "dse",
    "forward-propagate",
    "if-conversion",
    "if-conversion2",
    "ipa-modref",
    "ipa-pure-const",
    "ipa-reference",
    "move-loop-invariants",
    "tree-bit-ccp",
    "tree-dse",
    "tree-loop-optimize",
    "tree-pta",
    "tree-reassoc",
    "tree-sink",
    "tree-slsr",
    "shrink-wrap",
    "ssa-backprop",
    "ssa-phiopt",
    "tree-ccp",
    "tree-copy-prop",
    "tree-fre",
)
"""Optimization passes that take a sixth of gcc's time and barely improve code that only calls
CPython. `thread-jumps` stays enabled because disabling it slows requests by 1%.
"""

_MYPY_CONFIG = """\
[mypy]
explicit_package_bases = True
mypy_path = $MYPY_CONFIG_FILE_DIR
ignore_missing_imports = True
no_site_packages = True
cache_dir = /dev/null
"""
"""Third-party libraries are not analyzed, which saves time and makes the output independent of the
installed packages.
"""


class CompileError(Exception):
    """A build tool is missing or failed. The message is shown to the user."""


def missing_prerequisite() -> str | None:
    """Describe the missing build prerequisite and how to install it, or return None."""
    if sys.platform != "linux":
        return "only Linux is supported"
    for variable in ("CC", "CPPFLAGS", "CFLAGS", "LDFLAGS"):
        try:
            _env_args(variable)
        except ValueError as error:
            return f"cannot parse {variable} ({error}); use shell quoting rules"
    if shutil.which(_cc()[0]) is None:
        return f"no C compiler found; run as root: {build_tools_command()}"
    header = Path(sysconfig.get_path("include")) / "Python.h"
    if not header.exists():
        if not is_system_python():
            return f"{header} is missing; install this Python again, with its headers"
        return f"{header} is missing; run as root: {build_tools_command()}"
    return None


def installation_note() -> str:
    """Return what the installer says about compiling, or "" if no build is needed or would fit."""
    if native.build_dir().is_dir() or not has_memory_to_compile():
        return ""
    if problem := missing_prerequisite():
        return (
            "A gateway on this machine will use two to three times the CPU time per request, "
            f"because it cannot compile its data path:\n  {problem}\n"
            "After fixing that, run `smartgw upgrade` to compile without downtime."
        )
    return "A gateway serves at once, and compiles its data path in the background."


def versions() -> dict[str, str]:
    """Return the version of each tool that affects the compiled code."""
    cc = subprocess.check_output([*_cc(), "-dumpfullversion", "-dumpversion"], text=True)
    return {
        Path(_cc()[0]).name: cc.strip(),
        "mypy": version("mypy"),
        "python": platform.python_version(),
    }


def build(out: Path, show: Callable[[str], None] = lambda progress: None) -> None:
    """Compile into the new directory `out`, reporting progress to `show`. Raises CompileError."""
    if problem := missing_prerequisite():
        raise CompileError(problem)
    if not (find_spec("mypyc") and find_spec("setuptools")):
        raise CompileError(f"mypy or setuptools is missing; run: {install_command('native')}")
    with ScratchFolder() as scratch:
        work_dir = scratch.path
        _run(
            [sys.executable, "-c", _MYPYC_SCRIPT, native.LIBRARY, *_copy_source(work_dir)], work_dir
        )
        options, sources, stubs = json.loads((work_dir / "made.json").read_text())
        cc = [*_cc(), *_python_options(), *options, "-pipe", *_OPTIONS, *_skipped_passes()]
        # Precompile the header that every unit includes; parsing it would take 25% of gcc's time.
        header = f"build/__native_{native.LIBRARY}.h"
        internal = f"build/__native_internal_{native.LIBRARY}.h"
        _run([*cc, "-c", internal, "-o", f"{header}.gch"], work_dir)
        cc += ["-include", header]
        out.mkdir(parents=True)
        units = _write_units(work_dir, sources)
        jobs = [[*cc, "-c", f"{unit}.c"] for unit in units]
        for library, source in _write_stubs(work_dir, stubs).items():
            jobs.append([*cc, source, *_link_options(out / library)])
        _run_all(jobs, work_dir, show)
        objects = [f"{unit}.o" for unit in units]
        _run(
            [*_cc(), *_env_args("CFLAGS"), *objects, *_link_options(out / native.CODE_FILE)],
            work_dir,
        )


def _write_units(work_dir: Path, sources: Iterable[str]) -> list[str]:
    """Merge C files into units of about `_UNIT_BYTES`, and return their names without `.c`."""
    units = [""]
    for source in sources:
        text = _GLUE_FUNCTIONS.sub(
            '__attribute__((optimize("O0"))) ', (work_dir / source).read_text()
        )
        if units[-1] and len(units[-1]) + len(text) > _UNIT_BYTES:
            units.append("")
        units[-1] += text
    names = [f"unit{number}" for number in range(len(units))]
    for name, unit in zip(names, units, strict=True):
        (work_dir / f"{name}.c").write_text(unit)
    return names


def _write_stubs(work_dir: Path, stubs: dict[str, str]) -> dict[str, str]:
    """Merge the module stubs by package. Return the C file for each stub library."""
    joined: dict[str, str] = {}
    for number, (module, source) in enumerate(stubs.items()):
        library = native.stub_file(module)
        joined[library] = f"{library}.c"
        # Every stub defines this function for Windows, so rename it to avoid duplicate symbols.
        text = (work_dir / source).read_text().replace("PyInit___init__", f"unused{number}")
        with (work_dir / joined[library]).open("a") as file:
            file.write(text)
    return joined


def _run_all(jobs: Sequence[list[str]], work_dir: Path, show: Callable[[str], None]) -> None:
    """Run commands on all cores. Raises CompileError."""
    pool = ThreadPoolExecutor(len(os.sched_getaffinity(0)))
    try:
        for done, _ in enumerate(pool.map(lambda job: _run(job, work_dir), jobs), 1):
            show(f"{done} of {len(jobs)} files")
    finally:
        pool.shutdown(cancel_futures=True)


def _run(command: list[str], work_dir: Path) -> None:
    # mypyc emits some code in set iteration order, so fix the hash seed for reproducibility.
    env = os.environ | {"PYTHONHASHSEED": "0"}
    result = subprocess.run(
        command, cwd=work_dir, env=env, capture_output=True, text=True, check=False
    )
    if result.returncode:
        raise CompileError("compilation failed:\n" + (result.stdout + result.stderr)[-4000:])


def _python_options() -> list[str]:
    """Return the compiler flags for building an extension for this Python interpreter."""
    options = shlex.split(" ".join(sysconfig.get_config_vars("CFLAGS", "CCSHARED")))
    headers = [f"-I{sysconfig.get_path(name)}" for name in ("include", "platinclude")]
    return [*options, *_env_args("CPPFLAGS"), *_env_args("CFLAGS"), *headers]


def _link_options(library: Path) -> list[str]:
    # Python's own linker flags would embed this machine's library search paths.
    return ["-shared", *_env_args("LDFLAGS"), "-o", str(library.absolute())]


def _env_args(variable: str) -> list[str]:
    """Split an environment variable into arguments, using shell quoting rules."""
    return shlex.split(os.environ.get(variable, ""))


def _cc() -> list[str]:
    return _env_args("CC") or sysconfig.get_config_var("CC").split()[:1]


def _skipped_passes() -> list[str]:
    """Return the flags that disable `_SKIPPED_PASSES`, if the compiler supports them."""
    options = [f"-fno-{name}" for name in _SKIPPED_PASSES]
    result = subprocess.run(
        [*_cc(), *options, "-Werror", "-E", "-xc", os.devnull], capture_output=True, check=False
    )
    return [] if result.returncode else options


def _copy_source(work_dir: Path) -> list[str]:
    """Copy the sources and return the files to compile, because mypy skips installed packages."""
    sources = native.sources()
    for package in {path.parents[module.count(".") - 1] for module, path in sources.items()}:
        shutil.copytree(
            package, work_dir / package.name, ignore=shutil.ignore_patterns("__pycache__", "*.so")
        )
    (work_dir / "mypy.ini").write_text(_MYPY_CONFIG)
    return [str(Path(*module.split(".")).with_suffix(".py")) for module in sources]
