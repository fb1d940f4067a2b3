"""`smartgw version`: shows version, source and build, and verifies the installed files."""

import argparse
import os
import platform
from importlib.metadata import version

from smartgw.base.build import native, record
from smartgw.base.build.extras import installed_role
from smartgw.cli.self_check import find_failure
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import find_build
from smartgw.client.output import print_result
from smartgw.client.parser import Command, argument

EXAMPLES = """\
`source` is a hash of all source files. It is the same for a wheel, an image and a checkout built
from the same source.

examples:
  smartgw version    same as smartgw --version
  smartgw version --verify    list files modified since the build
"""
_DATA_PATH = {True: "compiled", False: "not compiled", None: "unknown (run with sudo)"}


def _is_compiled() -> bool | None:
    """Return whether a gateway on this machine starts compiled, or None if the user cannot tell."""
    try:
        return os.environ.get(native.VARIABLE) != "off" and find_build() is not None
    except PermissionError:
        return None


def run(args: argparse.Namespace) -> int:
    try:
        build_record = record.read()
        build_info = build_record or record.from_source()
        differences = record.differences(build_record) if build_record and args.verify else None
    except (OSError, ValueError) as error:
        raise CommandError(str(error)) from None
    if args.verify and build_record is None:
        raise CommandError("there is no build record; in a clone, run: git status")
    compiled = _is_compiled()
    result = {
        "version": version("smart-gateway"),
        "commit": build_info.commit or None,
        "source": build_info.digest,
        "tools": build_info.tools,
        "python": platform.python_version(),
        "compiled": compiled,
        "differences": differences,
    }
    tools = ", ".join(f"{name} {tool_version}" for name, tool_version in build_info.tools.items())
    lines = [
        f"smartgw {result['version']}",
        f"commit  {build_info.commit or 'unknown'}",
        f"source  {build_info.digest}",
        f"build   {tools or 'none (running from source)'}",
        f"python  {result['python']} on {platform.machine()}, data path {_DATA_PATH[compiled]}",
        *(f"{change:<7} {name}" for name, change in (differences or {}).items()),
    ]
    if differences == {}:
        lines.append(
            f"all {len(build_info.sources) + len(build_info.compiled)} files match the build record"
        )
    print_result(args, result, "\n".join(lines))
    if differences:
        raise CommandError("the installed files differ from the build record; reinstall the wheel")
    if args.verify and (role := installed_role()) and (failure := find_failure(role)):
        raise CommandError(f"this installation cannot run a {role}: {failure}")
    return 0


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--verify",
            action="store_true",
            help="check the files against the build record, and that the dependencies load",
        ),
        argument("--json", action="store_true", help="print JSON instead of text"),
    ),
    run=run,
)
