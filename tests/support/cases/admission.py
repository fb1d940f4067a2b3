"""Cases of callers and budgets with the right answer: `./run cases admission DIR`.

DIR has the form of tests/data/admission. Ends with `N passed, N failed`.
"""

import sys

from smartgw.base.build import native

if __name__ == "__main__":
    native.install()  # after `smartgw compile` the cases meet the compiled code

from tests.support.cases.callers import fields, keys, scopes, tokens
from tests.support.cases.calls import buckets, calls, operations, usage
from tests.support.cases.domains import run

PARTS = (keys, fields, tokens, scopes, operations, calls, usage, buckets)

if __name__ == "__main__":
    sys.exit(run(PARTS, "./run cases admission", sys.argv[1:]))
