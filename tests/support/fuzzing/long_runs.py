"""The duration and seed of the fuzzing runs in the slow tests."""

import os
import secrets

SECONDS = float(os.environ.get("FUZZ_SECONDS", "600"))
SEED = int(os.environ.get("FUZZ_SEED") or secrets.randbits(32))
TIMEOUT = SECONDS + 300
