"""`smartgw compile`: compiles the data path and discovery to machine code."""

import argparse
import shutil
import sys
from pathlib import Path

from smartgw.base.build import compiler, native
from smartgw.base.os.scratch import PREFIX, ScratchFolder
from smartgw.cli import progress
from smartgw.cli.errors import CommandError
from smartgw.cli.output import print_result
from smartgw.cli.parser import Command, argument

EXAMPLES = """\
The gateway is Python and runs as such. Compiled, its data path does the same with about half
the CPU, and the messages of hosts take a third less. What is compiled lies in the environment
of this Python and is used by whatever starts after, as long as the source has not changed since.
The wheels of a release come compiled. A clone needs mypy, setuptools and a C compiler:

  apt-get install -y gcc && pip install '.[native]'

examples:
  smartgw compile               a minute or two, once for each version
  smartgw compile --check       say whether the compiled data path is in use; exit code 1: it is not
  SMARTGW_NATIVE=off smartgw serve --config smartgw.toml     run the Python source all the same
"""


def run(args: argparse.Namespace) -> int:
    folder = native.place()
    made = False
    if not args.check and not folder.is_dir():
        if not args.json:
            print("compiling the data path ...", file=sys.stderr, flush=True)
        _make(folder)
        made = True
    there = folder.is_dir()
    missing = "not compiled, or the build is out of date; run: smartgw compile"
    text = f"the data path is {f'compiled: {folder}' if there else missing}"
    facts = {"compiled": there, "folder": str(folder), "made": made}
    return print_result(args, facts, text, failed=not there)


def _make(folder: Path) -> None:
    """Compile into a temporary directory and move it into place on success."""
    with ScratchFolder() as work:
        made = work.path / "out"
        try:
            compiler.build(made, progress.show)
        except compiler.CompileError as error:
            raise CommandError(str(error)) from None
        finally:
            progress.clear()
        try:
            folder.parent.mkdir(parents=True, exist_ok=True)
            with ScratchFolder(folder.parent) as beside:
                whole = shutil.copytree(made, beside.path / folder.name)
                # Remove builds of other source versions. New processes cannot use them, and running
                # processes already have the files open.
                for old in folder.parent.iterdir():
                    if not old.name.startswith(PREFIX):
                        shutil.rmtree(old, ignore_errors=True)
                whole.rename(folder)
        except OSError as error:
            if folder.is_dir():
                return  # a concurrent run finished first
            raise CommandError(f"{folder}: {error.strerror or error}") from None


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("--check", action="store_true", help="compile nothing; say what is in use"),
        argument("--json", action="store_true", help="print JSON"),
    ),
    run=run,
)
