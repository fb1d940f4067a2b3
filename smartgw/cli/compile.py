"""`smartgw compile`: compiles the data path and discovery to machine code."""

import argparse
import shutil
import sys
from pathlib import Path

from smartgw.base.build import compiler, native
from smartgw.base.os.scratch import PREFIX, ScratchFolder
from smartgw.client import progress
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import find_build
from smartgw.client.output import print_result
from smartgw.client.parser import Command, argument
from smartgw_hosts.files import sync_tree

EXAMPLES = """\
Compiling is optional. It greatly reduces the CPU time that requests and host messages take, so
always compile for production. The compiled modules are stored in the current Python environment,
and new processes use them as long as the source is unchanged. Release wheels are already
compiled, and a gateway from `smartgw init` or `join` compiles itself in the background. Compiling
requires a C compiler and the Python headers. If either is missing, the error message has the
command that installs them on this system.

examples:
  smartgw compile    takes a minute or two; run once per version
  smartgw compile --check    exit with 1 if compiled code is not in use
  SMARTGW_NATIVE=off smartgw serve --config smartgw.toml    ignore the compiled code
"""


def run(args: argparse.Namespace) -> int:
    folder = native.build_dir()
    built = False
    if args.check:
        try:
            folder = find_build() or folder
        except PermissionError as error:
            raise CommandError(f"cannot read {error.filename}; run this with sudo") from None
    elif not folder.is_dir():
        if not args.json:
            print("compiling the data path ...", file=sys.stderr, flush=True)
        _build(folder)
        built = True
    is_compiled = folder.is_dir()
    not_compiled_text = "not compiled, or the build is out of date; run: smartgw compile"
    text = f"the data path is {f'compiled: {folder}' if is_compiled else not_compiled_text}"
    result = {"compiled": is_compiled, "folder": str(folder), "made": built}
    return print_result(args, result, text, failed=not is_compiled)


def _build(folder: Path) -> None:
    """Compile into a temporary directory and move it into place on success."""
    with ScratchFolder() as work:
        build_dir = work.path / "out"
        try:
            compiler.build(build_dir, progress.show)
        except compiler.CompileError as error:
            raise CommandError(str(error)) from None
        finally:
            progress.clear()
        try:
            folder.parent.mkdir(parents=True, exist_ok=True)
            with ScratchFolder(folder.parent) as staging:
                staged_build = shutil.copytree(build_dir, staging.path / folder.name)
                sync_tree(staged_build)
                # Remove builds of other source versions. New processes cannot use them, and running
                # processes already have the files open.
                for old in folder.parent.iterdir():
                    if not old.name.startswith(PREFIX):
                        shutil.rmtree(old, ignore_errors=True)
                staged_build.rename(folder)
        except OSError as error:
            if folder.is_dir():
                return  # a concurrent run finished first
            raise CommandError(f"{folder}: {error.strerror or error}") from None


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--check",
            action="store_true",
            help="report whether compiled code is in use, without compiling",
        ),
        argument("--json", action="store_true", help="print JSON instead of text"),
    ),
    run=run,
)
