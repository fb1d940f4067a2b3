"""`./run cases KIND PATH [OPTION ...]` runs a set of cases with expected results."""

import argparse
import runpy
import sys
from pathlib import Path

RUNNERS = {
    "admission": ("admission", "tests/data/admission"),
    "bundles": ("bundles", "tests/data/bundles"),
    "certificates": ("certificates", "tests/data/certificates"),
    "dns": ("dns", "tests/data/dns/ferret.jsonl"),
    "domains": ("domains", "tests/data/domains"),
    "http1": ("corpus", "tests/data/http1"),
    "responses": ("corpus", "tests/data/responses"),
    "rollouts": ("rollouts", "tests/data/bundles"),
    "routes": ("routes", "tests/data/routes"),
    "tunnels": ("tunnels", "tests/data/tunnels"),
}
"""Maps each kind to its runner module and an example input."""


def main() -> None:
    examples = "\n".join(f"  ./run cases {kind} {path}" for kind, (_, path) in RUNNERS.items())
    parser = argparse.ArgumentParser(
        "./run cases",
        description="Run cases with expected results. The last line is `N passed, N failed`.",
        epilog=f"examples, which also show each input format:\n{examples}\n"
        "  ./run cases dns tests/data/dns/queries.tsv --zone tests/data/dns/smart-app.test.zone\n"
        "  ./run cases http1 tests/data/http1 --only chunk\n\n"
        "`./run cases KIND PATH --help` lists the options of a kind.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("kind", choices=RUNNERS, metavar="KIND", help=", ".join(RUNNERS))
    parser.add_argument("path", type=Path, metavar="PATH", help="the folder or file of cases")
    parser.add_argument("options", nargs=argparse.REMAINDER, help="options of that kind's runner")
    args = parser.parse_args()
    if not args.path.exists():
        parser.error(f"{args.path} does not exist")
    module, example = RUNNERS[args.kind]
    sys.argv[1:] = [str(args.path), *args.options]
    try:
        runpy.run_module(f"tests.support.cases.{module}", run_name="__main__", alter_sys=True)
    except FileNotFoundError as error:
        if not (error.filename and Path(error.filename).is_relative_to(args.path)):
            raise
        parser.error(f"{error.filename} does not exist. See {example} for the expected files.")


if __name__ == "__main__":
    main()
