"""Fuzzes every API operation, including the undocumented ones, with Schemathesis.

It runs against a real gateway, authenticated as a service, and finds server errors, undocumented
responses, and responses that violate the schema.
"""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from infra.generate.api import openapi
from tests.support.api import issuer as issuing
from tests.support.gateways.gateway import Gateway

CHECKS = (
    *("not_a_server_error", "status_code_conformance", "content_type_conformance"),
    *("response_headers_conformance", "response_schema_conformance", "unsupported_method"),
    *("ignored_auth", "use_after_free", "ensure_resource_availability"),
    *("missing_required_header", "allow_header_conformance"),
)
# The approximate number of cases added by one more example per operation, across all phases.
_CASES_PER_EXAMPLE = 25
_CONFIG = """
hooks = "hooks.py"

# No generated domain goes live, so a longer wait would outlast the request timeout.
[[operations]]
include-operation-id = "read_domain"
parameters = { "query.wait" = 1 }
"""
_HOOKS = """
import schemathesis

schemathesis.serializer.alias("application/dns-message", "application/octet-stream")
"""


def arguments(
    address: str, token: str, *, examples: int, seed: int | None, drains: bool
) -> list[str]:
    """Return the schemathesis command for the listener at `address`.

    `drains` selects the one operation that makes the gateway report that it is not ready.
    """
    command = [
        *(str(Path(sys.executable).with_name("schemathesis")), "run"),
        *("openapi.json", "--url", f"http://{address}"),
        *("-H", f"Authorization: Bearer {token}", "--checks", ",".join(CHECKS)),
        *("-n", str(examples), "--continue-on-failure", "--warnings", "off"),
        *("--include-operation-id" if drains else "--exclude-operation-id", "drain"),
        # The API description promises no response time, and the gateway may be busy.
        *("--request-timeout", "20", "--suppress-health-check", "all"),
    ]
    return command if seed is None else [*command, "--seed", str(seed)]


def outcome(output: str) -> tuple[int, int]:
    """Return the case and failure counts. Raises ValueError if the run did not finish."""
    match = re.search(r"(\d+) generated(?:, (\d+) found)?", output)
    if match is None:
        raise ValueError(f"schemathesis did not finish: {output[-2000:]}")
    return int(match[1]), int(match[2] or 0)


def run(gateway: Gateway, cases: int, seed: int | None, *, all_phases: bool) -> tuple[int, int]:
    """Run about `cases` cases against a gateway that trusts the test issuer.

    `all_phases` adds every boundary value and sequences of calls, which take several minutes.
    """
    examples = max(1, cases // _CASES_PER_EXAMPLE)
    total = failures = 0
    for drains in (False, True):
        address = f"127.0.0.1:{gateway.internal_port}"
        token = issuing.token(exp=1 << 34)  # the default would expire during a long search
        command = arguments(address, token, examples=examples, seed=seed, drains=drains)
        if not all_phases:
            command += ["--phases", "examples,fuzzing"]
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "openapi.json").write_text(json.dumps(openapi(undocumented=True)))
            Path(folder, "schemathesis.toml").write_text(_CONFIG)
            Path(folder, "hooks.py").write_text(_HOOKS)
            process = subprocess.run(command, cwd=folder, capture_output=True, text=True)
        counts = outcome(process.stdout)
        if process.returncode:
            print("\n".join(line[:200] for line in process.stdout.splitlines()))
            if not counts[1]:
                raise ValueError("schemathesis could not run all of its cases")
        total, failures = total + counts[0], failures + counts[1]
    gateway.internal("/api/v3/drain", "POST", {"undo": True})
    return total, failures
