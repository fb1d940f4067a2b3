"""Cases of callers and budgets with the right answer: `python -m tests.admission_cases DIR`.

DIR has the form of tests/data/admission. Ends with `N passed, N failed`.
"""

import sys

from smartgw import native

if __name__ == "__main__":
    native.install()  # after `smartgw compile` the cases meet the compiled code

from tests.call_cases import buckets, calls, operations, usage
from tests.caller_cases import fields, keys, scopes, tokens
from tests.domain_cases import run

PARTS = (keys, fields, tokens, scopes, operations, calls, usage, buckets)

if __name__ == "__main__":
    sys.exit(run(PARTS, "admission_cases", sys.argv[1:]))
