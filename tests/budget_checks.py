"""The acceptance checks of callers and budgets, for the table in `prove.py`."""

from tests.checks import Check, drill, pytest

BUDGETS = (
    Check(
        "admission-cases",
        "Every key, token, scope, call, answer and budget of the case files comes out right.",
        ("python", "-m", "tests.admission_cases", "tests/data/admission"),
    ),
    Check(
        "closed-apps",
        "An internal app answers as a made-up name does, and a rotated key is never refused.",
        drill("closed_apps"),
    ),
    Check(
        "revoked-keys",
        "A key that one cluster revokes is refused by all three, and its WebSockets end.",
        drill("budgets", "revoked"),
    ),
    Check(
        "shared-budgets",
        "200 calls at once at two gateways reserve no more than there is, and pay what they used.",
        drill("budgets", "burst"),
    ),
    Check(
        "model-clients",
        "The clients of OpenAI and Anthropic work unchanged, but for address and key.",
        drill("model_clients"),
    ),
    Check(
        "oidc-callers",
        "RS256 tokens of an OpenID provider open an app by their role. Its keys are discovered.",
        drill("model_clients", "issuer"),
    ),
    Check(
        "failing-model",
        "2,000 calls to a model that breaks off, refuses and fails: each costs what it must.",
        drill("model_clients", "llmock"),
    ),
    Check(
        "budget-orders",
        "In any order of charges and settlements all budgets of a call change, or none.",
        pytest("tests/smartgw/admission/test_bucket.py"),
    ),
    Check(
        "dead-model",
        "A host is killed: the next one serves by the same reservation. Without any, it is free.",
        pytest("tests/smartgw/proxy/test_calls.py", "-k", "dies_first"),
    ),
    Check(
        "no-secrets",
        "After 1,000 calls of every fate no credential is in any log, answer, file or store.",
        drill("budgets", "secrets"),
    ),
    Check(
        "budget-store",
        "Without its Valkey a gateway refuses metered calls only, and heals within two seconds.",
        drill("budgets", "store"),
    ),
    Check(
        "stream-gaps",
        "With a gap of a second a stream lasts for two minutes, and a host that stalls is cut.",
        drill("budgets", "gaps"),
    ),
    Check(
        "stream-restart",
        "Gateways restart in turn under streams of 15 s and short calls: all complete.",
        drill("budgets", "restart"),
    ),
    Check(
        "large-answers",
        "The usage is found anywhere in an answer of 64 MiB, with less than 2 MiB of memory.",
        drill("large_calls", "embeddings"),
    ),
    Check(
        "large-prompts",
        "200 prompts of 20 MiB at once pass unchanged or are refused, within the bound on memory.",
        drill("large_calls", "prompts"),
    ),
    Check(
        "large-neighbour",
        "Beside a prompt of 16 MiB each second, the p99 of another app at most doubles.",
        drill("large_calls", "neighbour"),
    ),
    Check(
        "callers-cost",
        "What a key, a token, two buckets and the reading of a stream cost a request.",
        ("python", "-m", "tests.bench", "callers-*"),
    ),
)
