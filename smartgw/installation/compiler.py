"""Compiles the modules that `native.py` lists, for `smartgw compile` and for wheels.

The same source and tools give the same bytes, in whichever folder they lie.
"""

import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

from smartgw import native
from smartgw.scratch import ScratchFolder

_BUILD = r"""
import os, re, sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from mypyc.build import mypycify
from setuptools import setup
from distutils.ccompiler import CCompiler  # setuptools' own

OPTIONS = "-fvisibility=hidden", "-fno-plt", "-w"
GLUE = re.compile(
    r"^ *(?=(char CPyDef_\w+___top_level__|PyObject \*(CPyPy_|CPyDef_\w+_gen_)\w+)\(.*\{$"
    r"|(int CPyExec_\w+|\w+_([gs]et_\w+|gen_\w+|traverse|vtable_setup))\(.*\)$)", re.MULTILINE)

def compile(self, sources, output_dir=None, macros=None, include_dirs=None, debug=0,
            extra_preargs=None, extra_postargs=None, depends=None):
    macros, objects, last, options, build = self._setup_compile(
        output_dir, macros, include_dirs, sources, depends, extra_postargs)
    arguments = self._get_cc_args(options, debug, extra_preargs)
    if len(sources) > 1:
        # Each module begins with these two headers, which took a quarter of gcc's time.
        self._compile(f"{header}.gch", f"build/__native_internal_{name}.h", ".h",
                      arguments, last, options)
    # The largest first, so that no core is left with one at the end.
    files = sorted(build.items(), key=lambda item: -os.path.getsize(item[1][0]))
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        done = [pool.submit(self._compile, obj, src, ext, arguments, last, options)
                for obj, (src, ext) in files]
        for number, future in enumerate(done, 1):
            future.result()
            print("compiled", number, len(done), flush=True)
    return objects

CCompiler.compile = compile
out, name, *files = sys.argv[1:]
header = f"build/__native_{name}.h"
library, *stubs = mypycify(["--config-file=mypy.ini", *files], opt_level="1", debug_level="0",
                           group_name=name, multi_file=True)
for source in Path("build").glob("__native_*.c"):
    source.write_text(GLUE.sub('__attribute__((optimize("O0"))) ', source.read_text()))
library.extra_compile_args = [*library.extra_compile_args, *OPTIONS]
for stub in stubs:
    # Only for Python.h, which is compiled there already.
    stub.extra_compile_args = [*library.extra_compile_args, "-include", header]
    stub.include_dirs = library.include_dirs
setup(name=name, ext_modules=[library, *stubs], packages=[], py_modules=[],
      script_args=["-q", "build_ext", "--build-lib", out, "--build-temp", "objects"])
"""
"""A C file a module, so that all cores are at work and none needs much memory. -O1: the code is as
fast as with -O2, measured, and made in three quarters of the time. `OPTIONS` spare the calls
between modules the dynamic linker's tables. `GLUE` runs at an import, for callers in Python, or in
a coroutine. Not to optimise it saves a fifth of the time. With -Og a request cost 4 % more."""

_IDLE_PASSES = (
    *("cprop-registers", "dse", "forward-propagate", "if-conversion", "if-conversion2"),
    *("ipa-modref", "ipa-pure-const", "ipa-reference", "move-loop-invariants", "tree-bit-ccp"),
    *("tree-dse", "tree-loop-optimize", "tree-pta", "tree-reassoc", "tree-sink", "tree-slsr"),
)
"""These take an eighth of gcc's time, and find almost nothing in code that only calls CPython."""

_MYPY = """\
[mypy]
explicit_package_bases = True
mypy_path = $MYPY_CONFIG_FILE_DIR
ignore_missing_imports = True
no_site_packages = True
cache_dir = /dev/null
"""
"""Libraries are not analysed. That saves time, and the code is the same whatever is installed."""


class CompileError(Exception):
    """A tool is missing or has failed. The message is for the user."""


def missing() -> str | None:
    """Return what the system lacks for compiling, and the remedy."""
    if sys.platform != "linux":
        return "only Linux is supported"
    if shutil.which(_cc()[0]) is None:
        return "no C compiler is there; on Debian and Ubuntu: apt-get install -y gcc"
    header = Path(sysconfig.get_path("include")) / "Python.h"
    if not header.exists():
        return f"{header} is missing; on Debian and Ubuntu: apt-get install -y python3-dev"
    return None


def versions() -> dict[str, str]:
    """Return the version of each tool that shapes the compiled code."""
    cc = subprocess.check_output([*_cc(), "-dumpfullversion", "-dumpversion"], text=True)
    return {
        Path(_cc()[0]).name: cc.strip(),
        "mypy": version("mypy"),
        "python": platform.python_version(),
    }


def build(out: Path, show: Callable[[str], None] = lambda progress: None) -> None:
    """Compile into the new folder `out`, and `show` the progress. Raises CompileError."""
    if lack := missing():
        raise CompileError(lack)
    if not (find_spec("mypyc") and find_spec("setuptools")):
        raise CompileError("mypy or setuptools is missing; run: pip install mypy setuptools")
    said = []
    with (
        ScratchFolder() as work,
        subprocess.Popen(
            [sys.executable, "-c", _BUILD, str(out), native.LIBRARY, *_copy_source(work.path)],
            cwd=work.path,
            env=_environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process,
    ):
        for line in process.stdout or ():
            match line.split():
                case ["compiled", done, total]:
                    show(f"{done} of {total} files")
                case _:
                    said.append(line)
    if process.returncode:
        raise CompileError("the compiler refused:\n" + "".join(said)[-4000:])


def _cc() -> list[str]:
    return shlex.split(os.environ.get("CC", "")) or sysconfig.get_config_var("CC").split()[:1]


def _skipped_passes() -> list[str]:
    """Return the options that skip `_IDLE_PASSES`, none if the compiler does not know them."""
    options = [f"-fno-{name}" for name in _IDLE_PASSES]
    tried = subprocess.run(
        [*_cc(), *options, "-Werror", "-E", "-xc", os.devnull], capture_output=True, check=False
    )
    return [] if tried.returncode else options


def _environment() -> dict[str, str]:
    return os.environ | {
        "CC": shlex.join([*_cc(), *_skipped_passes()]),
        # Python's own options would have the libraries search the folders of this machine.
        "LDSHARED": shlex.join([*_cc(), "-shared"]),
        # mypyc writes some code in the order of sets.
        "PYTHONHASHSEED": "0",
    }


def _copy_source(work: Path) -> list[str]:
    """Return the files to compile. They are copies, for mypy skips installed packages."""
    sources = native.sources()
    for package in {path.parents[module.count(".") - 1] for module, path in sources.items()}:
        shutil.copytree(
            package, work / package.name, ignore=shutil.ignore_patterns("__pycache__", "*.so")
        )
    (work / "mypy.ini").write_text(_MYPY)
    return [str(Path(*module.split(".")).with_suffix(".py")) for module in sources]
