"""Lints and type-checks the dashboard and the docs site's search: `./run lint-js [--fix]`.

The tools are installed with npm on first use, and again whenever package.json changes.
"""

import argparse
import shutil
import subprocess
import sys
from pathlib import Path

TOOLS = Path(__file__).parent
MODULES = TOOLS / "node_modules"
SOURCES = TOOLS.parents[1] / "smartgw/features/dashboard/files"
SITE = TOOLS.parent / "site"


def install() -> None:
    """Install the packages in package.json if necessary. Raises CalledProcessError."""
    wanted = (TOOLS / "package.json").read_text()
    stamp = MODULES / ".installed-from"
    if stamp.exists() and stamp.read_text() == wanted:
        return
    print("lint-js: installing Biome and TypeScript (once) ...", file=sys.stderr, flush=True)
    # There is no lock file, because it would name one registry. The versions are exact instead.
    options = ["--no-package-lock", "--ignore-scripts", "--no-audit", "--no-fund", "--include=dev"]
    subprocess.run(["npm", "install", "--loglevel=error", *options], cwd=TOOLS, check=True)
    stamp.write_text(wanted)


def main() -> int:
    parser = argparse.ArgumentParser(prog="./run lint-js", description=__doc__)
    parser.add_argument("--fix", action="store_true", help="format files and apply safe fixes")
    parser.add_argument("--if-available", action="store_true", help="succeed if npm is missing")
    parser.add_argument("--install", action="store_true", help="only install the tools")
    args = parser.parse_args()
    if shutil.which("npm") is None:
        print("lint-js: JavaScript was not checked; install Node.js 26", file=sys.stderr)
        return 0 if args.if_available else 1
    try:
        install()
    except subprocess.CalledProcessError:
        print(f"lint-js: npm could not install {TOOLS / 'package.json'}", file=sys.stderr)
        return 1
    if args.install:
        return 0
    biome = [str(MODULES / ".bin/biome"), "check", "--error-on-warnings", f"--config-path={TOOLS}"]
    if args.fix:
        biome.append("--write")
    programs = [
        [*biome, str(SOURCES), str(SITE), str(TOOLS / "vendor.js")],
        [str(MODULES / ".bin/tsc"), "--project", str(TOOLS)],
    ]
    results = [subprocess.run(program, cwd=TOOLS, check=False) for program in programs]
    return int(any(result.returncode for result in results))


if __name__ == "__main__":
    sys.exit(main())
