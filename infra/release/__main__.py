"""`./run release`: builds a release candidate from the last commit and runs the security gate.

A candidate's directory is named after the verdict. Only a candidate that passes gets the plain
version name, and existing directories are never overwritten.
"""

import argparse
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from datetime import date
from functools import partial
from itertools import count
from pathlib import Path

from infra.release import artifacts, gate
from infra.release.artifacts import Builder, call
from smartgw.base.build import record

SUMS, REPORT = "SHA256SUMS", "vulnerabilities.txt"
SIGNATURE = f"{SUMS}.sigstore.json"
"""The file that the release workflow adds."""
EXAMPLES = """\
examples:
  ./run release build
  ./run release build --python python3.15
  ./run release build --image python:3.15-slim-trixie
  ./run release gate dist/0.1.0-unchecked-1 --database ~/osv

exit codes: 0 passed, 1 refused, unchecked or failed, 2 wrong usage
"""


def main(argv: Sequence[str]) -> int:
    """Run a command and return its exit code."""
    args = _parser().parse_args(argv)
    try:
        today = date.today()
        accepted = gate.read_accepted(Path(__file__).with_name("accepted.toml").read_text(), today)
        if args.command == "build":
            if shutil.which("osv-scanner") is None:
                _show("osv-scanner is not on the PATH, so this candidate will be unchecked")
            args.folder = build(args.python, args.image, args.out)
        verify(args.folder)
        verdict, report = gate.check(args.folder, args.database, accepted, today)
        print(report, end="")
        folder = file_report(args.folder, verdict, report)
    except subprocess.CalledProcessError as error:
        print(f"{error.stdout or ''}{error.stderr or ''}"[-4000:], file=sys.stderr)
        print(f"release: failed: {shlex.join(map(str, error.cmd))}", file=sys.stderr)
        return 1
    except (OSError, ValueError) as error:
        print(f"release: {error}", file=sys.stderr)
        return 1
    print(f"files and report are in {folder}")
    if verdict is gate.Verdict.UNCHECKED:
        print(f"check it later: ./run release gate {folder}")
    return int(verdict is not gate.Verdict.PASSED)


def build(pythons: Sequence[str], base: str | None, dist: Path) -> Path:
    """Build all files from the last commit. Return their folder below `dist`."""
    for program in ("git", *pythons, *(["buildah"] if base else [])):
        if shutil.which(program) is None:
            raise FileNotFoundError(f"{program} is not installed, or not on the PATH")
    if call("git", "-C", record.ROOT, "status", "--porcelain"):
        _show("leaving out what is not committed")
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        clone, out = work / "clone", work / "out"
        out.mkdir()
        call("git", "clone", "--quiet", "--shared", record.ROOT, clone)
        version = tomllib.loads((clone / "pyproject.toml").read_text())["project"]["version"]
        _show("building the sdist, the plain wheels and the chart")
        builder = Builder(sys.executable, clone, work)
        source = artifacts.unpack(builder.sdist(clone, out), work)
        plain = builder.wheel(source, out)
        builder.wheel(source / "hosts", out)
        artifacts.chart(clone, version, out)
        (out / "INSTALL.md").write_text(artifacts.install_guide(source))
        _show("listing the components")
        artifacts.components(builder, source, plain, out)
        for python in pythons:
            _show(f"compiling the wheel for {call(python, '--version')}, a few minutes")
            Builder(python, source, work).wheel(source, out, compiled=True)
        artifacts.bundle(source, out)
        if base:
            _show("building the image, some minutes")
            artifacts.image(partial(call, "buildah"), source, base, version, out)
        (out / SUMS).write_text(record.checksums(record.hash_files(out, out)))
        dist.mkdir(parents=True, exist_ok=True)
        return Path(shutil.move(out, _unused_path(dist, f"{version}-{gate.Verdict.UNCHECKED}")))


def verify(folder: Path) -> None:
    """Raise ValueError unless a candidate contains exactly the files that were built."""
    if not (folder / SUMS).exists():
        raise ValueError(f"{folder} has no {SUMS}; name a folder that `./run release build` made")
    built = set((folder / SUMS).read_text().splitlines())
    found = set(record.checksums(record.hash_files(folder, folder)).splitlines())
    if changed := {line.partition("  ")[2] for line in built ^ found} - {SUMS, REPORT, SIGNATURE}:
        raise ValueError(f"{folder}: not as built: {', '.join(sorted(changed))}")


def file_report(folder: Path, verdict: gate.Verdict, report: str) -> Path:
    """Prepend the report to earlier reports, and rename the candidate after its verdict.

    A release keeps its name, because other things may refer to it.
    """
    file = folder / REPORT
    file.write_text(f"{report}\n{file.read_text()}" if file.exists() else report)
    candidate = re.fullmatch(rf"(.+)-({'|'.join(gate.Verdict)})-\d+", folder.name)
    if candidate is None or verdict in (candidate[2], gate.Verdict.UNCHECKED):
        return folder
    version = candidate[1]
    release = folder.with_name(version)
    if verdict is gate.Verdict.PASSED and not release.exists():
        return folder.rename(release)
    return folder.rename(_unused_path(folder.parent, f"{version}-{verdict}"))


def _unused_path(dist: Path, name: str) -> Path:
    return next(path for number in count(1) if not (path := dist / f"{name}-{number}").exists())


def _show(step: str) -> None:
    print(f"release: {step} ...", file=sys.stderr, flush=True)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "./run release",
        description="Build and scan a release. See docs/internals/releasing.md.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True)
    builds = commands.add_parser("build", help="build the last commit, then check it")
    builds.add_argument(
        "--python",
        nargs="*",
        default=[sys.executable],
        help="interpreters to build compiled wheels for (default: the current one)",
    )
    builds.add_argument(
        "--image", metavar="BASE", help="also build the image from this official Python image"
    )
    builds.add_argument(
        "--out", type=Path, default=Path("dist"), help="output directory (default: dist)"
    )
    checks = commands.add_parser("gate", help="check a release for known vulnerabilities")
    checks.add_argument("folder", type=Path)
    for command in (builds, checks):
        command.add_argument(
            "--database",
            type=Path,
            metavar="DIR",
            help="local copy of the OSV database (default: query OSV online)",
        )
    return parser


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
