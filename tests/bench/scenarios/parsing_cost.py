"""The CPU cost of the worst requests, responses, DNS packets, NATS messages and records."""

import argparse
from collections.abc import Sequence

from smartgw.base.build import native


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("./run bench parsing-cost", description=__doc__)
    parser.add_argument(
        "--fuzz",
        type=float,
        default=0.0,
        metavar="SECONDS",
        help="search for costlier inputs by mutating the listed ones",
    )
    parser.add_argument("--seed", type=int, default=1, help="the seed of the mutations")
    args = parser.parse_args(argv)
    # Like `smartgw`, install this before importing any module that may be compiled.
    native.install()
    from tests.support.fuzzing import slow_inputs

    slow_inputs.measure(args.fuzz, args.seed)
    return 0
