"""`smartgw apps`, `hosts`, `enroll` and `token` against the real API."""

import asyncio
import json
import stat
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.control.api.audit import Audit
from smartgw.control.api.authentication import Credentials, Operator
from smartgw.control.health.history import root_causes
from smartgw.features.apps.access_config import LlmSpec
from smartgw.features.traffic.feature import TrafficFeature
from smartgw.proxy.explain import ExplainRequest
from smartgw.settings.sections.auth import AuthConfig
from smartgw.telemetry.recent_requests import FinishedRequest
from smartgw.telemetry.traffic_counts import TrafficCounts
from tests.support.api.fakes import REJECTED_EXPLANATION, FakeGateway, FakeHost
from tests.support.api.server import serving
from tests.support.api.stores import MemoryStore
from tests.support.problems.reported_errors import GATEWAY
from tests.support.problems.samples import LIMITED, NATS_FINDING

KEY = "ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"
Run = Callable[..., Any]


class Gateway(FakeGateway):
    """A fake gateway that records explain queries in `questions`."""

    def __init__(self) -> None:
        super().__init__()
        self.questions: list[ExplainRequest] = []

    async def explain(self, question: ExplainRequest) -> dict[str, Any] | None:
        self.questions.append(question)
        return await super().explain(question)


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ENDPOINT", "TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"SMARTGW_{name}", raising=False)


@pytest.fixture
def gateway() -> Gateway:
    gateway = Gateway()
    gateway.store = MemoryStore()
    gateway.all_hosts = [FakeHost("h1"), FakeHost("h2", state="unhealthy", reason="left")]
    return gateway


@pytest.fixture
async def run(
    gateway: Gateway,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> AsyncIterator[Run]:
    """Return a function that runs a command as the operator and returns code, stdout and stderr."""
    operator = Operator()
    api = gateway.make_api(
        Credentials(AuthConfig(), operator),
        Audit("off", "g1", "east"),
    )
    async with serving(api.internal("localhost")) as address:
        operator.write([tmp_path], address)
        monkeypatch.setenv("SMARTGW_ENDPOINT", address)

        async def run(*args: str) -> tuple[int, str, str]:
            try:
                code = await asyncio.to_thread(main, args)
            except SystemExit as end:
                code = int(end.code or 0)
            captured = capsys.readouterr()
            return code, captured.out, captured.err

        yield run


# ---- apps ----


LLM_OPTIONS: dict[str, tuple[list[str], object]] = {
    "output": (["512"], 512),
    "cap": (["max_completion_tokens"], "max_completion_tokens"),
    "bytes_per_token": (["2.5"], 2.5),
    "tools": (["file_search", "advisor"], ["advisor", "file_search"]),
    "weights": (["cached=0.1", "output=4"], {"input": 1, "cached": 0.1, "output": 4}),
    "interrupted": (["estimate"], "estimate"),
    "model": (["org/name"], "org/name"),
    "paths": (["POST /v1/audio/speech=500"], {"POST /v1/audio/speech": 500}),
    "prices": (
        ["llama:8b:input=0.15", "llama:8b:output=0.6"],
        {"llama:8b": {"input": 0.15, "cached": 0.15, "output": 0.6}},
    ),
}
"""For each `llm` setting, the values of its option and the JSON that they become."""


@pytest.mark.extended
@pytest.mark.parametrize("command", ["models set chat", "models set chat m gpu=gpu"])
async def test_every_llm_setting_has_an_option(run: Run, command: str) -> None:
    """Each option sets its own field, keeps the others, and can restore the default."""

    async def settings_after(*options: str) -> Any:
        code, _, errors = await run(*command.split(), *options)
        assert code == 0, errors
        return json.loads((await run("apps", "show", "chat", "--json"))[1])["llm"]

    await run("apps", "create", "chat", "--protocol", "llm")
    if "gpu" in command:
        await run("models", "create", "chat", "m", "gpu=gpu")
    defaults = await settings_after()
    settings = LlmSpec.model_fields.keys()
    assert LLM_OPTIONS.keys() == settings, "add the setting to the options of `smartgw models set`"
    expected = dict(defaults)
    resets: list[str] = []
    for name, (values, stored) in LLM_OPTIONS.items():
        flag = f"--llm-{name.replace('_', '-')}"
        expected[name] = stored
        assert await settings_after(flag, *values) == expected
        removal = flag.replace("--", "--remove-")
        resets += [removal, *stored] if isinstance(stored, dict | list) else [flag, "default"]
    assert await settings_after(*resets) == defaults


async def test_llm_options_need_an_llm_app(run: Run) -> None:
    await run("apps", "create", "shop")
    code, _, errors = await run("models", "set", "shop", "--llm-output", "5")
    assert code == 1
    assert "--protocol llm" in errors


async def test_an_app_is_registered_updated_and_deleted(run: Run) -> None:
    """`smartgw apps` reads and writes app registrations."""
    assert await run("apps") == (
        0,
        "No apps. To create one, run: smartgw apps create APP\n",
        "",
    )
    code, out, _ = await run(
        "apps",
        "create",
        "shop",
        "--origins",
        "https://a.example",
        "--limit",
        "60",
        "--labels",
        "tier=gold",
        "--cors-passthrough",
        "no",
    )
    assert (code, out) == (
        0,
        "shop is registered and active, served as shop.smart-app.test\n"
        "To connect its server, run: smartgw invite host --app shop\n",
    )
    # Fields that are not specified keep their values.
    code, out, _ = await run("apps", "set", "shop", "--hostnames", "shop.example.com")
    assert out.splitlines() == [
        "shop is active, served as shop.smart-app.test, shop.example.com",
        'hostnames: + "shop.example.com"',
    ]
    code, out, _ = await run("apps", "show", "shop", "--json")
    app = json.loads(out)
    assert (app["origins"], app["limit"], app["labels"]) == (
        ["https://a.example"],
        60,
        {"tier": "gold"},
    )
    await run("apps", "set", "shop", "--limit", "default", "--label", "store")
    await run("apps", "set", "shop", "--remove-origins", "https://a.example")
    code, out, _ = await run("apps", "--json", "show", "shop")
    app = json.loads(out)
    assert (app["origins"], app["limit"], app["label"]) == ([], None, "store")
    await run("apps", "set", "shop", "--timeout", "5m", "--idle-timeout", "20")
    await run("apps", "set", "shop", "--idle-timeout", "default")
    code, out, _ = await run("apps", "show", "shop")
    assert ["timeouts", "response_headers=300"] in map(str.split, out.splitlines())
    for args, expected_text in (
        ("cookie", "cookie"),
        ("cookie:sid", "cookie=sid"),
        ("header:X-Tenant", "header=x-tenant"),
        ("address", "address"),
    ):
        await run("apps", "set", "shop", "--sticky", args)
        await run("apps", "set", "shop", "--limit", "7")
        code, out, _ = await run("apps", "show", "shop")
        assert ["sticky", expected_text] in map(str.split, out.splitlines())
    await run("apps", "set", "shop", "--limit", "default", "--sticky", "off")
    assert "sticky" not in (await run("apps", "show", "shop"))[1]
    code, out, _ = await run("apps", "list")
    assert out.splitlines()[1].split() == [
        *("shop", "pending", "(no_hosts)", "public"),
        *("store.smart-app.test,", "shop.example.com"),
    ]
    await run("apps", "set", "shop", "--callers", "keys")
    code, out, _ = await run("apps", "list")
    assert " private " in out
    assert "max_body: null -> 100 bytes" in (await run("apps", "set", "shop", "--max-body=100"))[1]
    out = (await run("apps", "show", "shop"))[1]
    assert ["max_body", "100", "bytes"] in map(str.split, out.splitlines())
    code, out, err = await run("apps", "delete", "shop")
    assert (code, out.startswith("Deleted app shop."), err) == (0, True, "")
    code, _, err = await run("apps", "show", "shop")
    assert (code, err) == (1, "smartgw apps: app shop not found; see: smartgw apps list\n")


@pytest.mark.parametrize(
    ("action", "state"), [("suspend", "suspended"), ("retire", "retired"), ("resume", "active")]
)
async def test_each_app_state_has_a_subcommand(run: Run, action: str, state: str) -> None:
    """Suspend, retire and resume change the state and nothing else."""
    await run("apps", "create", "shop", "--limit", "7", "--state", "suspended")
    code, out, _ = await run("apps", action, "shop", "--json")
    app = json.loads(out)
    assert (code, app["state"], app["limit"]) == (0, state, 7)
    code, out, _ = await run("apps", "list", "--state", state, "--json")
    assert [app["app_id"] for app in json.loads(out)["apps"]] == ["shop"]
    code, _, err = await run("apps", action, "other")
    assert (code, "app other not found" in err) == (1, True)


async def test_rejections_show_the_gateway_error_message(run: Run, gateway: Gateway) -> None:
    """A rejected request exits with code 1 and explains the error and the fix."""
    await run("apps", "create", "shop")
    code, _, err = await run("apps", "create", "store", "--label", "shop")
    assert (code, err) == (1, "smartgw apps: /label: shop is already used by another app\n")
    code, _, err = await run("apps", "set", "shop", "--origins", "a.example")
    assert (code, "/origins/0" in err, "scheme://host" in err) == (1, True, True)
    invalid_args = ("--label", "a.b", "--hostnames", "www.a.example", "shop", "--origins", "*")
    code, _, err = await run("apps", "set", "shop", *invalid_args)
    assert code == 1
    assert [pointer in err for pointer in ("/label: ", "/hostnames/1: ", "/origins/0: ")] == [
        True
    ] * 3
    store = gateway.store
    assert isinstance(store, MemoryStore)
    store.unavailable = True
    store.age = 90.0
    code, _, err = await run("apps", "suspend", "shop")
    expected_message = "NATS is unavailable; the change was not stored: try again"
    assert (code, err) == (1, f"smartgw apps: {expected_message}\n")
    code, out, _ = await run("apps")
    assert out.splitlines()[0] == "NATS is unavailable; this data is from 90 s ago"


@pytest.mark.parametrize(
    "args",
    [
        ("apps", "burn", "shop"),
        ("apps", "set"),
        ("apps", "set", "shop", "--limit", "0"),
        ("apps", "set", "shop", "--timeout", "3601"),
        ("apps", "set", "shop", "--sticky", "header"),
        ("apps", "set", "shop", "--sticky", "cookie:"),
        ("apps", "set", "shop", "--labels", "x"),
        ("apps", "set", "shop", "--state", "gone"),
        ("hosts", "enroll", "h1"),
        ("hosts", "revoke"),
        ("hosts", "revoke", "a.b"),
        ("debug", "dev-tokens", "create", "x", "--ttl", "soon"),
        ("debug", "dev-tokens", "create", "x", "--role", "admin"),
    ],
)
async def test_usage_errors_exit_with_code_2(run: Run, args: tuple[str, ...]) -> None:
    """Invalid arguments are usage errors."""
    code, _, err = await run(*args)
    assert (code, ": error: " in err) == (2, True)


@pytest.mark.parametrize(
    "command", ["apps", "hosts", "hosts enroll", "explain", "debug dev-tokens"]
)
async def test_help_has_valid_examples(run: Run, command: str) -> None:
    """The examples in --help are accepted by the parser."""
    code, out, _ = await run(*command.split(), "--help")
    assert (code, "examples:" in out) == (0, True)


async def test_an_unreachable_gateway_is_reported(run: Run) -> None:
    """The command exits with code 1 and suggests a fix."""
    for command in ("apps", "hosts", "hosts enrollments"):
        code, _, err = await run(*command.split(), "--endpoint", "127.0.0.1:1")
        assert (code, "cannot reach a gateway at 127.0.0.1:1" in err) == (1, True)


async def test_an_unauthorized_user_gets_a_hint(run: Run, tmp_path: Path) -> None:
    """The error for an invalid token suggests a fix and does not print the token."""
    for command in ("apps", "hosts", "hosts enrollments", "status", "gateways drain"):
        code, _, err = await run(*command.split(), "--token", "a.b.c")
        assert (code, "--token-file" in err, "a.b.c" in err) == (1, True, False)


# ---- typos ----


@pytest.mark.parametrize(
    ("args", "expected_hint"),
    [
        ("apps show shpo", "app shpo not found; did you mean shop?"),
        ("apps delete shpo", "app shpo not found; did you mean shop?"),
        ("apps suspend shpo", "app shpo not found; did you mean shop?"),
        ("apps retire zebra", "app zebra not found; see: smartgw apps list"),
        ("hosts show ship-1", "host ship-1 was not found; did you mean shop-1?"),
        ("hosts show zebra", "host zebra was not found; see: smartgw hosts list"),
        ("hosts drain shop1", "host shop1 was not found; did you mean shop-1?"),
        ("hosts revoke shop-11", "host shop-11 not found; see: smartgw hosts enrollments"),
    ],
)
async def test_the_closest_name_is_suggested(
    run: Run, gateway: Gateway, args: str, expected_hint: str
) -> None:
    """Every command suggests the closest match for a mistyped app or host."""
    gateway.all_hosts = [FakeHost("shop-1"), FakeHost("blog-1")]
    await run("apps", "create", "shop")
    await run("hosts", "enroll", "shop-1", "--key", KEY, "--app", "shop")
    code, out, err = await run(*args.split())
    assert (code, out, err.partition(": ")[2]) == (1, "", f"{expected_hint}\n")


# ---- hosts and enrollments ----


async def test_hosts_are_shown_with_their_reasons(run: Run) -> None:
    """Every state shows its reason."""
    code, out, _ = await run("hosts")
    assert code == 0
    assert [line.split()[0] for line in out.splitlines()] == ["HOST", "h2", "h1"]
    code, out, _ = await run("hosts", "list", "--state", "unhealthy", "--json")
    assert [host["reason"] for host in json.loads(out)["hosts"]] == ["left"]
    code, out, _ = await run("hosts", "show", "h2")
    assert "reason           left\n" in out
    assert (await run("hosts", "show", "h3"))[0] == 1


async def test_a_host_is_enrolled_and_removed(run: Run) -> None:
    """An enrollment defaults to the gateway's own cluster."""
    assert (await run("hosts", "enrollments"))[1].startswith("No hosts are enrolled")
    code, out, _ = await run(
        "hosts", "enroll", "shop-1", "--key", KEY, "--app", "shop", "--app", "shop-*"
    )
    assert (code, out) == (0, "host shop-1 of east may serve shop, shop-*\n")
    await run(
        "hosts", "enroll", "shop-2", "--key", KEY, "--app", "a", "--cluster", "west", "--json"
    )
    code, out, _ = await run("hosts", "enrollments")
    assert [line.split()[:2] for line in out.splitlines()[1:]] == [
        ["shop-1", "east"],
        ["shop-2", "west"],
    ]
    code, out, _ = await run("hosts", "revoke", "shop-1")
    assert (code, out) == (0, "host shop-1 of east is revoked\n")
    code, out, _ = await run("hosts", "enrollments", "--cluster", "east", "--json")
    assert json.loads(out)["enrollments"] == []
    code, _, err = await run("hosts", "enroll", "shop-3", "--key", "ed25519:x", "--app", "a")
    assert (code, "--key: public key" in err) == (1, True)


async def test_app_details_include_recent_errors(run: Run, gateway: Gateway) -> None:
    """The command shows recent traffic by host, errors by reason and failed requests."""
    await run("apps", "create", "shop")
    counts = TrafficCounts()
    for host, status in (("h1", 200), ("h1", 500), ("", 503)):
        counts.count("shop", host, status, 0.01, answered=bool(host))
    counts.count_error("shop", "no_upstream")
    gateway.feature(TrafficFeature).recorder.add(counts, time.time())
    request_details = ("203.0.113.7", "GET", "shop.smart-app.test", "/")
    gateway.monitor.requests.add(
        [
            FinishedRequest(
                "app_error",
                "4be1-2a",
                1.0,
                0.25,
                *request_details,
                500,
                "shop",
                "h1",
                "east",
                "",
                1,
            )
        ]
    )
    code, out, _ = await run("apps", "show", "shop")
    lines = [" ".join(line.split()) for line in out.splitlines()]
    assert (code, lines[-9]) == (0, "errors 1 no_upstream in the last minute")
    assert lines[-7:-4] == [
        "HOST CLUSTER STATE REQUESTS FAILED MEDIAN",
        "h1 east healthy 2 1 10 ms",
        "h2 east stopped 0 0 -",
    ]
    assert lines[-3:-1] == ["Recent failed or slow requests:", "TIME STATUS REASON HOST REQUEST ID"]
    assert lines[-1].endswith("500 app_error h1 4be1-2a")
    assert (await run("hosts", "show", "h1"))[1].splitlines()[-1].endswith("  4be1-2a")
    assert "4be1-2a" not in (await run("hosts", "show", "h2"))[1]


# ---- explain ----


async def test_a_refusal_is_explained(run: Run, gateway: Gateway) -> None:
    """`explain` shows the outcome and the reason why each host gets no requests."""
    gateway.all_hosts = [FakeHost("h1", state="unhealthy", reason="lease_expired")]
    code, out, _ = await run("explain", "shop.smart-app.test")
    lines = out.splitlines()
    assert (code, lines[0]) == (0, "g1 of cluster east: 503 no_upstream")
    assert "  skipped    h1 is unhealthy: lease_expired" in lines
    assert "  app        shop (not registered)" in lines
    code, out, _ = await run("explain", "shop.smart-app.test", "--json")
    (report,) = json.loads(out)["gateways"]
    assert (report["registered"], report["status"]) == (False, 503)


async def test_explain_shows_related_problems(run: Run, gateway: Gateway) -> None:
    """`explain` shows the problems that any gateway reports for the app or its clusters."""
    for ago in (9, 8):
        report = root_causes([LIMITED, NATS_FINDING], GATEWAY)
        gateway.monitor.history.update(report, time.time() - ago)
    lines = (await run("explain", "shop.smart-app.test"))[1].splitlines()
    assert lines[0] == "g1 of cluster east: 503 no_upstream"
    (problem,) = [line for line in lines if line.startswith(("critical", "info"))]
    assert problem == (
        "info      shop rate limited 1 of 2 requests in the last minute; c sent 100% of them."
    )


async def test_explain_does_not_blame_hosts_for_a_rate_limit(run: Run, gateway: Gateway) -> None:
    """A rate-limited caller sees the limit as the reason, not a healthy host."""
    gateway.all_hosts = [
        FakeHost("h1"),
        FakeHost("h2", state="drained", reason="verified"),
        FakeHost("h3", apps=(), refused_apps=(("shop", "app_not_enrolled"),)),
    ]
    limit_message = (
        "5 of 5 requests used: the rate limit for this app is 5 requests in 60 s; retry in 3 s"
    )
    gateway.explained = {
        **REJECTED_EXPLANATION,
        **{"status": 429, "reason": "rate_limited"},
        "steps": [{"step": "limit", "result": limit_message}],
    }
    _, out, _ = await run("explain", "shop.smart-app.test")
    lines = out.replace(f"\n{' ' * 13}", " ").splitlines()
    assert lines[:2] == ["g1 of cluster east: 429 rate_limited", f"  limit      {limit_message}"]
    assert [line for line in lines if "skipped" in line] == [
        "  skipped    h2 is drained: verified",
        "  skipped    h3 is healthy: app_not_enrolled",
    ]


async def test_explain_lists_the_candidates(run: Run, gateway: Gateway) -> None:
    """Candidates are listed in the order in which they would be tried."""
    host = {
        **{"host_id": "h1", "address": "http://10.0.0.5:9000", "weight": 100},
        **{"outstanding": 2, "suspect": True},
    }
    gateway.explained = {
        **REJECTED_EXPLANATION,
        **{"outcome": "forwarded", "status": None, "reason": None},
        "cors": {"origin": "https://a.example", "allowed": False},
        "steps": [{"step": "plan", "result": "west serves the app"}],
        "attempts": [
            {
                **{"role": "owner", "cluster": "west", "circuit_open": True},
                **{"hosts": [], "hosts_total": None},
            },
            {
                **{"role": "local", "cluster": "east", "circuit_open": False},
                **{"hosts": [host], "hosts_total": 3},
            },
        ],
    }
    code, out, _ = await run("explain", "shop.smart-app.test", "--client", "203.0.113.7")
    assert (code, out.splitlines()[0]) == (0, "g1 of cluster east: forwarded to west")
    assert "  first      owner: west, circuit open after repeated failures\n" in out
    assert "suspect\n             ... and 2 more\n" in out
    assert "origin https://a.example may not read the response" in out


async def test_explain_accepts_a_url(run: Run, gateway: Gateway) -> None:
    """A URL pasted from a browser is explained with its path."""
    await run("explain", "https://ann:secret@shop.smart-app.test:8443/cart?item=7#pay")
    await run("explain", "https://shop.smart-app.test/", "--path", "/other")
    assert [
        (request_details.host, request_details.target) for request_details in gateway.questions
    ] == [
        ("shop.smart-app.test:8443", "/cart?item=7"),
        ("shop.smart-app.test", "/other"),
    ]


async def test_explain_passes_on_the_scheme(run: Run, gateway: Gateway) -> None:
    for prefix in ("https://", "http://", ""):
        await run("explain", f"{prefix}shop.smart-app.test")
    # This gateway serves no HTTPS, so the default is HTTP.
    assert [query.scheme for query in gateway.questions] == ["https", "http", "http"]


async def test_explain_handles_an_unknown_hostname(run: Run, gateway: Gateway) -> None:
    """An app ID resolves to its hostname, and a typo gets the closest match."""
    unknown = {"status": 404, "reason": "unknown_host", "app_id": None}
    gateway.explained = {**REJECTED_EXPLANATION, **unknown}
    await run("apps", "create", "shop", "--label", "store")
    code, out, _ = await run("explain", "https://stroe.smart-app.test/")
    assert (code, out.splitlines()[-1]) == (0, "did you mean store.smart-app.test?")
    assert "did you mean" not in (await run("explain", "zebra.smart-app.test"))[1]
    gateway.questions.clear()
    await run("explain", "shop")
    assert [request_details.host for request_details in gateway.questions] == [
        "store.smart-app.test",
    ]


async def test_an_id_is_looked_up(run: Run, gateway: Gateway) -> None:
    """The ID of a host, cluster, gateway or failed request is recognized."""
    gateway.explained = {**REJECTED_EXPLANATION, "reason": "unknown_host", "app_id": None}
    code, out, _ = await run("explain", "h2")
    assert (code, out.splitlines()[0]) == (0, "g1 of cluster east: host h2 is stopped: left")
    assert await run("explain", "east") == (0, "g1 of cluster east is ready\n", "")
    for ago in (9, 8):
        gateway.monitor.history.update(root_causes([NATS_FINDING], GATEWAY), time.time() - ago)
    # The gateway did not respond, but another gateway knows what is wrong with it.
    code, out, _ = await run("explain", "gw-1")
    assert (code, out.splitlines()[0]) == (
        0,
        f"critical  {root_causes([NATS_FINDING], GATEWAY)[0].message}",
    )
    request_details = ("203.0.113.7", "GET", "shop.smart-app.test", "/cart")
    gateway.monitor.requests.add(
        [
            FinishedRequest(
                "no_upstream", "4be1-2a", 1.0, 0.25, *request_details, 503, "shop", "", "", "", 1
            ),
            FinishedRequest(
                "no_upstream", "4be1-2b", 2.0, 0.25, *request_details, 503, "shop", "", "", "", 1
            ),
        ]
    )
    code, out, _ = await run("explain", "4be1-2a")
    first, reason, *_, now = out.splitlines()
    assert (code, first) == (0, "g1 of cluster east: 503 no_upstream")
    assert "No healthy host" in reason
    assert now.endswith(" smartgw explain shop.smart-app.test/cart --method GET")
    code, out, err = await run("explain", "4be1-2c")
    assert (code, out) == (1, "")
    assert err.startswith("smartgw explain: 4be1-2c was not found: ")


@pytest.mark.parametrize(
    "args", [("--client", "x"), ("--method", "G T"), ("--path", "x"), ("--origin", "a b")]
)
async def test_explain_rejects_invalid_queries(run: Run, args: tuple[str, ...]) -> None:
    """The error describes the valid form."""
    code, _, err = await run("explain", "shop.smart-app.test", *args)
    assert (code, err.startswith(f"smartgw explain: {args[0][2:]}: ")) == (1, True)


async def test_explain_fails_without_a_data_plane(run: Run, gateway: Gateway) -> None:
    """Explain needs a process that serves traffic."""
    gateway.broken = True
    code, _, err = await run("explain", "shop.smart-app.test")
    assert (code, err) == (1, "smartgw explain: no worker responded; try again\n")


# ---- tokens ----


async def test_dev_tokens_creates_a_local_issuer(run: Run, tmp_path: Path) -> None:
    """`smartgw debug dev-tokens create` generates a key, a key set and valid tokens."""
    key = tmp_path / "issuer.seed"
    code, out, _ = await run("debug", "dev-tokens", "init", str(key))
    assert (code, "smartgw config set 'auth.issuer=" in out) == (0, True)
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    issuer = {
        "issuer": "smartgw-development",
        "jwks": key.with_name(f"{key.name}.jwks.json").read_text(),
        "roles": ["service", "session"],
    }
    credentials = Credentials(AuthConfig.model_validate({"issuer": [issuer]}), Operator())
    credentials.start()
    try:
        _, token, _ = await run("debug", "dev-tokens", "create", str(key), "--sub", "deploy")
        caller = await credentials.service([f"Bearer {token.strip()}"], internal=False)
        assert caller is not None
        assert (caller.role, caller.subject) == ("service", "deploy")
        _, out, _ = await run(
            "debug", "dev-tokens", "create", str(key), "--role", "session", "--sid", "s", "--json"
        )
        field = f"Bearer {json.loads(out)['token']}"
        caller = await credentials.caller([field])
        assert caller is not None
        assert (caller.role, caller.session_id) == ("session", "s")
        for args in (("--ttl", "-60"), ("--audience", "x"), ("--issuer", "x")):
            _, token, _ = await run("debug", "dev-tokens", "create", str(key), *args)
            assert await credentials.caller([f"Bearer {token.strip()}"]) is None
    finally:
        await credentials.stop()
    seed = key.read_text()
    code, _, err = await run("debug", "dev-tokens", "init", str(key))
    assert (code, "never overwritten" in err, key.read_text()) == (1, True, seed)


async def test_an_invalid_key_file_is_reported(run: Run, tmp_path: Path) -> None:
    """The error says how to create a key file."""
    code, _, err = await run("debug", "dev-tokens", "create", str(tmp_path / "none"))
    assert (code, "dev-tokens init" in err) == (1, True)
