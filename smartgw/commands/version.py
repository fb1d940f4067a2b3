"""`smartgw version`: shows version, source and build, and verifies the installed files."""

import argparse
import platform
from importlib.metadata import version

from smartgw.base.build import native, record
from smartgw.cli.errors import CommandError
from smartgw.cli.output import print_result
from smartgw.cli.parser import Command, argument

EXAMPLES = """\
`source` is a hash of all source files. It is the same for a wheel, an image and a checkout built
from the same source.

examples:
  smartgw version    same as smartgw --version
  smartgw version --verify    list files modified since the build
"""


def run(args: argparse.Namespace) -> int:
    try:
        built = record.read()
        shown = built or record.of_source()
        differences = record.differences(built) if built and args.verify else None
    except (OSError, ValueError) as error:
        raise CommandError(str(error)) from None
    if args.verify and built is None:
        raise CommandError("there is no build record; in a clone, run: git status")
    facts = {
        "version": version("smart-gateway"),
        "commit": shown.commit or None,
        "source": shown.digest,
        "tools": shown.tools,
        "python": platform.python_version(),
        "compiled": native.active(),
        "differences": differences,
    }
    tools = ", ".join(f"{name} {number}" for name, number in shown.tools.items())
    compiled = "compiled" if native.active() else "not compiled"
    lines = [
        f"smartgw {facts['version']}",
        f"commit  {shown.commit or 'unknown'}",
        f"source  {shown.digest}",
        f"build   {tools or 'none (running from source)'}",
        f"python  {facts['python']} on {platform.machine()}, data path {compiled}",
        *(f"{how:<7} {name}" for name, how in (differences or {}).items()),
    ]
    if differences == {}:
        lines.append(f"all {len(shown.sources) + len(shown.compiled)} files match the build record")
    print_result(args, facts, "\n".join(lines))
    if differences:
        raise CommandError("the installed files differ from the build record; reinstall the wheel")
    return 0


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--verify",
            action="store_true",
            help="check the installed files against the build record",
        ),
        argument("--json", action="store_true", help="print JSON instead of text"),
    ),
    run=run,
)
