"""Runs caller and budget cases: `./run cases admission DIR`.

DIR has the layout of tests/data/admission. The output ends with `N passed, N failed`.
"""

import sys

from smartgw.base.build import native

if __name__ == "__main__":
    native.install()  # Use the compiled modules if `smartgw compile` has been run.

from tests.support.cases.callers import fields, keys, scopes, tokens
from tests.support.cases.calls import buckets, calls, operations, usage
from tests.support.cases.domains import run

PARTS = (keys, fields, tokens, scopes, operations, calls, usage, buckets)

if __name__ == "__main__":
    sys.exit(run(PARTS, "./run cases admission", sys.argv[1:]))
