"""`smartgw compile`: compiles the data path and discovery to machine code."""

import argparse
import json
import shutil
import sys
from pathlib import Path

from smartgw.base.build import compiler, native
from smartgw.base.os.scratch import PREFIX, ScratchFolder
from smartgw.cli import progress
from smartgw.cli.errors import CommandError
from smartgw.cli.parser import argument

HELP = "translate the data path and discovery to machine code"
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

ARGUMENTS = (
    argument("--check", action="store_true", help="compile nothing; say what is in use"),
    argument("--json", action="store_true", help="print JSON"),
)


def run(args: argparse.Namespace) -> int:
    folder = native.place()
    made = False
    if not args.check and not folder.is_dir():
        if not args.json:
            print("compiling the data path ...", file=sys.stderr, flush=True)
        _make(folder)
        made = True
    there = folder.is_dir()
    if args.json:
        print(json.dumps({"compiled": there, "folder": str(folder), "made": made}))
    elif there:
        print(f"the data path is compiled: {folder}")
    else:
        print("the data path is not compiled, or not from this source; run: smartgw compile")
    return 0 if there else 1


def _make(folder: Path) -> None:
    """Compile into a temporary folder, and rename it after success."""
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
                # What was made from other source is of no use to whoever starts from now on, and
                # whoever runs it holds it open.
                for old in folder.parent.iterdir():
                    if not old.name.startswith(PREFIX):
                        shutil.rmtree(old, ignore_errors=True)
                whole.rename(folder)
        except OSError as error:
            if folder.is_dir():
                return  # another run was faster
            raise CommandError(f"{folder}: {error.strerror or error}") from None
