"""Prices, model names, timing, metrics and CSV of model calls."""

import csv
import pickle
from dataclasses import replace
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, cast

import pytest

from smartgw.base.errors import Reason
from smartgw.features.apps.access_config import read_access_config, write_access_config
from smartgw.features.models.data.call import MeteredCall
from smartgw.features.models.data.call_reports import (
    MAX_NAMES_PER_CALLER,
    ClientModelNames,
    report_call,
)
from smartgw.features.models.data.operations import FORMATS, EventStyle
from smartgw.features.models.data.output_counter import OutputCounter
from smartgw.features.models.data.usage import UsageReader
from smartgw.features.traffic.api.metrics import gen_ai_families
from smartgw.features.usage.formats import UsageTable
from smartgw.features.usage.report import UsageReport, csv_line
from smartgw.proxy.worker.channel import WorkerReport, encode
from smartgw.routing.model_catalog import COST_SCALE
from smartgw.telemetry import exposition
from smartgw.telemetry.model_counts import (
    MAX_CLIENT_NAMES,
    MAX_LABEL_SETS,
    CallReport,
    ModelCounts,
    labels_of,
)
from smartgw.telemetry.traffic_counts import MAX_KEYS, OTHER, TrafficCounts
from smartgw.telemetry.usage_row import UsageKey, UsageSums
from smartgw.transport.exchange import Exchange

PRICES = {"llama": {"input": 2, "cached": 0.5, "output": 10}, "*": {"input": 1, "output": 1}}
ROLE = b'data: {"choices":[{"delta":{"role":"assistant","content":""}}]}\n\n'
TEXT = b'data: {"choices":[{"delta":{"content":"hi"}}]}\n\n'
END = (
    b'data: {"choices":[],"usage":{"prompt_tokens":100,"completion_tokens":5,'
    b'"prompt_tokens_details":{"cached_tokens":40}}}\n\ndata: [DONE]\n\n'
)


def report(
    *events: bytes,
    model: str = "llama",
    status: int = 200,
    reason: Reason | None = None,
    names: ClientModelNames | None = None,
    overrides: dict[str, Any] | None = None,
    **llm: Any,
) -> CallReport:
    """Report a stream that starts at 10 s, has its first token at 12 s and ends at 13 s."""
    access = read_access_config({"protocol": "llm", "llm": {"prices": PRICES, **llm}})
    assert access is not None
    deployment = {"id": "gpu", "app": "llama", "llm": overrides or {}}
    catalog = read_access_config({"catalog": {"models": {"m": [deployment]}}})
    assert catalog is not None
    assert catalog.catalog is not None
    chat = FORMATS[b"/v1/chat/completions"]
    unused_handler: Any = None
    call = MeteredCall(unused_handler, access, chat, None)
    assert access.llm is not None
    call.llm = replace(access.llm, **catalog.catalog.models["m"][0].overrides)
    call.model = model
    call.attempts = 1
    call.usage = UsageReader(chat, streamed=True, clock=lambda: 12.0)
    for event in events:
        call.feed_response(event)
    call.settle(status)
    exchange = SimpleNamespace(
        vhost=SimpleNamespace(app_id="chat"),
        deployed=None,
        to_peer=None,
        forward_token=None,
        consumer=None,
        status=status,
        reason=reason,
        started=10.0,
    )
    names = names or ClientModelNames()
    return report_call(cast("Exchange", exchange), call, names, now=13.0, wall=0.0)


def test_a_stream_has_a_cost_and_timings() -> None:
    found = report(ROLE, TEXT, END)
    assert found.cost == (60 * 2 + 40 * 0.5 + 5 * 10) * COST_SCALE // 1_000_000
    assert (found.time_to_first_token, found.time_per_output_token) == (2.0, 0.25)
    assert (found.model, found.error, found.estimated) == ("llama", "", False)


def test_other_models_get_the_default_price() -> None:
    assert report(TEXT, END, model="invented").cost == 105 * 10**6
    assert report(TEXT, END, model="x", prices={}).cost == 0


def test_a_deployment_can_have_its_own_prices() -> None:
    overrides = {"prices": {"*": {"input": 7, "output": 7}}}
    assert report(TEXT, END, overrides=overrides).cost == 7 * 105 * 10**6


def test_an_abandoned_stream_is_not_free() -> None:
    found = report(ROLE, TEXT, TEXT, TEXT)
    assert (found.estimated, found.cost, found.error) == (True, 30 * 10**6, "client_disconnected")
    assert found.time_to_first_token is None


def test_failed_calls_have_an_error_and_no_cost() -> None:
    assert (report(status=500).error, report(status=500).cost) == ("5xx", 0)
    assert report(status=504, reason=Reason.UPSTREAM_TIMEOUT).error == "upstream_timeout"


def test_invented_names_are_limited() -> None:
    names = ClientModelNames()
    assert report(model="typo", status=404, names=names).model == OTHER
    for invalid_name in ("=1+1", "sgw_id_secret", "x" * 200, "a\nb", "\ud800"):
        assert report(TEXT, END, model=invalid_name, names=names).model == OTHER
    models = [report(TEXT, END, model=f"m{n}", names=names).model for n in range(40)]
    assert models.count(OTHER) == 40 - MAX_NAMES_PER_CALLER
    assert report(model="m0", status=500, names=names).model == "m0"
    assert report(TEXT, END, names=names).model == "llama"
    assert names.admit("chat", "another caller", "m39", 0.0)
    assert names.admit("chat", "", "m39", 86_400.0)


@pytest.mark.parametrize(
    ("style", "before", "text"),
    [
        (EventStyle.CHAT, b": ping\n\n" + ROLE, b'data: {"choices":[{"delta":{"content":"h'),
        (EventStyle.CHAT, ROLE, b'data: {"tool_calls":[{"function":{"arguments": "{'),
        (
            EventStyle.MESSAGES,
            b'data: {"type":"content_block_start","content_block":{"type":"text","text":""}}\n\n',
            b'data: {"delta":{"type":"text_delta","text":"h',
        ),
        (
            EventStyle.RESPONSES,
            b'data: {"type":"response.created","instructions":[{"text":"Be brief"}]}\n\n',
            b'data: {"type":"response.output_text.delta","delta":"h',
        ),
    ],
)
def test_the_first_token_is_the_first_text(style: EventStyle, before: bytes, text: bytes) -> None:
    counter = OutputCounter(style, streamed=True, clock=[2.0, 1.0].pop)
    for byte in before + text[:-1]:
        counter.feed(bytes([byte]))
    assert [counter.first_token_at] == [None]
    counter.feed(text[-1:])
    counter.feed(text)
    assert counter.first_token_at == 1.0


@pytest.mark.parametrize(
    "prices",
    [
        [],
        {"m": 1},
        {"m": {"output": 1}},
        {"m": {"input": -1}},
        {"m": {"input": True}},
        {"m": {"input": 1e-7}},
        {"m": {"input": float("nan")}},
        {"m": {"input": 1, "request": 1}},
        {"": {"input": 1}},
    ],
)
def test_invalid_prices_are_rejected(prices: object) -> None:
    with pytest.raises(ValueError, match=r"^llm: prices"):
        read_access_config({"protocol": "llm", "llm": {"prices": prices}})


def test_prices_survive_a_record() -> None:
    access = read_access_config({"protocol": "llm", "llm": {"prices": {"m": {"input": 0.018751}}}})
    assert access is not None
    assert access.llm is not None
    assert access.llm.prices == (("m", 18_751, 18_751, 18_751, 0),)
    assert read_access_config(write_access_config(access)) == access


def observe(counts: TrafficCounts, app_id: str, model: str, *, configured: bool) -> None:
    call = CallReport(model, configured, operation="chat/completions", time_to_first_token=0.3)
    counts.model_histograms(labels_of(app_id, call)).observe(call, 1.0, 7, 3)


def first_token_counts(totals: ModelCounts) -> dict[tuple[str, str], int]:
    (family,) = (
        family for family in gen_ai_families(totals.series) if "first_token" in family.name
    )
    return {
        (dict(labels)["app"], dict(labels)["gen_ai_request_model"]): sum(cast("Any", value).counts)
        for labels, value in family.samples.items()
    }


def test_the_histograms_of_workers_add_up() -> None:
    period = TrafficCounts()
    for _ in range(2):
        worker = TrafficCounts()
        observe(worker, "chat", "llama", configured=True)
        period.add(pickle.loads(encode(WorkerReport({}, worker))[4:]).traffic)
    totals = ModelCounts(lambda _: "")
    totals.add(period.models, lambda _: True)
    text = exposition.render(gen_ai_families(totals.series)).decode()
    labels = (
        'app="chat",deployment="",gen_ai_operation_name="chat",gen_ai_provider_name="openai",'
        'gen_ai_request_model="llama"'
    )
    for line in (
        f'gen_ai_server_time_to_first_token_seconds_bucket{{{labels},le="0.25"}} 0.0',
        f'gen_ai_server_time_to_first_token_seconds_bucket{{{labels},le="0.5"}} 2.0',
        f'gen_ai_server_request_duration_seconds_bucket{{{labels},le="81.92"}} 2.0',
        f'gen_ai_client_token_usage_sum{{{labels},gen_ai_token_type="input"}} 14.0',
    ):
        assert f"{line}\n" in text


def test_labels_are_bounded_per_app_and_tenant() -> None:
    period = TrafficCounts(tenants={"open": "a", "flood": "b", "quiet": "c"})
    for number in range(100):
        observe(period, "open", f"m{number}", configured=False)
    observe(period, "open", "llama", configured=True)
    for number in range(2 * MAX_KEYS):
        observe(period, "flood", f"m{number}", configured=True)
    observe(period, "quiet", "llama", configured=True)
    assert len(period.models) < MAX_KEYS + 110
    totals = ModelCounts(period.tenants.__getitem__)
    totals.add(period.models, lambda app_id: app_id in period.tenants)

    counts = first_token_counts(totals)
    assert sum(counts.values()) == 2 * MAX_KEYS + 102
    assert len(counts) <= MAX_LABEL_SETS + MAX_CLIENT_NAMES + 4
    assert counts["open", OTHER] == 100 - MAX_CLIENT_NAMES
    assert counts["open", "llama"] == counts["quiet", "llama"] == 1
    totals.add({}, lambda app_id: app_id == "quiet")
    assert first_token_counts(totals).keys() == {("quiet", "llama"), (OTHER, OTHER)}


@pytest.mark.parametrize(
    ("text", "safe"),
    [
        ("=1+1", "'=1+1"),
        ("+1", "'+1"),
        ("-1", "'-1"),
        ("@SUM(A1)", "'@SUM(A1)"),
        ("  =1", "'  =1"),
        ("\t=1", "?=1"),
        ("a\r\n=1", "a??=1"),
        ("\uff1d1", "'\uff1d1"),
        ("a;=1", "a;'=1"),
        ('a","=1', 'a",\'"=1'),
        ("llama-3@fp8", "llama-3@fp8"),
    ],
)
def test_no_csv_cell_is_a_formula(text: str, safe: str) -> None:
    line = csv_line([text, 5, Decimal(1) / COST_SCALE])
    assert [*csv.reader([line])] == [[safe, "5", "0.000000000001"]]


async def test_a_report_that_is_cut_off_has_correct_sums() -> None:
    usage = UsageReport(["model"], max_rows=2)
    for caller in ("anna", "ben"):
        rows = [(UsageKey("chat", caller, model), UsageSums(calls=1)) for model in "bac"]
        usage.add("2027-01-31", UsageTable.of(rows))
        usage.trim()
    assert [(row["model"], row["calls"]) for row in usage.rows()] == [("a", 2), ("b", 2)]
    assert (usage.cut_after, usage.total["calls"]) == (("b",), 6)
