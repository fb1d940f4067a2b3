"""The rows of `./run bench features`: which load goes to which app, next to which baseline."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

from tests.bench import features_apps as apps
from tests.bench import features_calls as calls
from tests.bench.customers_stage import BASE_DOMAIN
from tests.bench.features_apps import App
from tests.bench.features_load import Load, Messages, Queries, Requests
from tests.bench.features_origin import EVENTS, FILES, GRPC_METHOD


@dataclass(frozen=True, slots=True)
class Feature:
    """A row of the table.

    Attributes:
        baseline: Similar work without the feature. Its title names it in the table.
        counts_origin: Whether the app's own CPU time counts, because the SDK runs inside the app.
    """

    name: str
    title: str
    app: App
    load: Load
    baseline: Feature | None = None
    counts_origin: bool = False


def _exactly(size: int) -> range:
    return range(size, size + 1)


_GET = Requests(2_000, response_bytes=_exactly(1_024))
_PLAIN = Feature("plain", "plain", apps.PLAIN, _GET)
_JSON = ("Content-Type: application/json",)
_CHAT_PATH = "/v1/chat/completions"
_STREAM = Requests(
    count=32,
    path=_CHAT_PATH,
    headers=_JSON,
    body=partial(calls.conversation, stream=True),
    response_bytes=range(100 * EVENTS, 200 * EVENTS),
    events=EVENTS,
)


def _small(app: App, title: str, load: Requests = _GET, credential: str = "") -> Feature:
    return Feature(app.name, title, app, replace(load, credential=credential), _PLAIN)


def _download(file: str, title: str, count: int) -> Feature:
    load = Requests(count, f"/files/{file}", streams=1, response_bytes=_exactly(FILES[file]))
    return Feature(f"download-{file}", f"Download, {title}", apps.PLAIN, load)


def _upload(name: str, title: str, size: int, count: int) -> Feature:
    load = Requests(count, "/v1/upload", body=partial(bytes, size), streams=1)
    return Feature(f"upload-{name}", f"Upload, {title}", apps.PLAIN, load)


def _grpc(name: str, title: str, size: int, count: int, streams: int) -> Feature:
    message = b"\0" + size.to_bytes(4) + bytes(size)
    load = Requests(
        count,
        GRPC_METHOD,
        headers=("Content-Type: application/grpc", "TE: trailers"),
        body=lambda: message,
        streams=streams,
        response_bytes=_exactly(len(message)),
    )
    return Feature(f"grpc-{name}", f"gRPC call, {title} each way", apps.GRPC, load)


def _compression() -> Iterator[Feature]:
    for app in (apps.GZIP, apps.BROTLI, apps.ZSTD):
        for name, title, count in (("20k", "20 kB", 240), ("2m", "2 MB", 8)):
            load = Requests(
                count,
                f"/files/{name}.txt",
                headers=(f"Accept-Encoding: {app.name}",),
                streams=1,
                response_bytes=range(1_000, FILES[f"{name}.txt"] // 2),
            )
            yield Feature(f"{app.name}-{name}", f"`compress`, {app.name}, {title}", app, load)


def _model_call(
    name: str, title: str, turn: calls.Turn, size: int, path: str = _CHAT_PATH
) -> Feature:
    load = Requests(
        count=16 + 100_000_000 // (size * 4 + 100_000),
        path=path,
        credential="key",
        headers=_JSON,
        body=partial(calls.conversation, turn, size),
        streams=1,
    )
    post = Feature("post", "POST", apps.KEYS, load)
    return Feature(f"model-{name}", f"Model call, {title}", apps.MODELS, load, post)


def _dns_batch() -> bytes:
    return json.dumps({"queries": [{"name": f"n{n}.{BASE_DOMAIN}"} for n in range(10)]}).encode()


_RESOLVE = Requests(_GET.count, f"/api/v3/dns/resolve?name=n{{n}}.{BASE_DOMAIN}", "jwt")
_RESOLVE_BATCH = Requests(300, "/api/v3/dns/resolve/batch", "jwt", _JSON, _dns_batch)
_EVENTS = Feature("events", "event", apps.LIVE, _STREAM)
_SIDECAR = Feature("sidecar", "sidecar", apps.LIVE, _GET, counts_origin=True)

FEATURES = (
    replace(_PLAIN, title="Plain request, 1 KiB"),
    _small(apps.KEYS, "API key", credential="key"),
    _small(apps.BUDGET, "API key and two budgets", credential="key"),
    _small(apps.JWT, "JWT", credential="jwt"),
    _small(apps.BASIC_AUTH, "`basic_auth`", credential="password"),
    _small(apps.SIGN_IN, "`sign_in`, with a password", credential="password"),
    _small(apps.IP_FILTER, "`ip_filter`, 1,000 addresses"),
    _small(apps.FORWARD_AUTH, "`forward_auth`"),
    _small(apps.RATE_LIMIT, "`rate_limit`"),
    _small(apps.HEADERS, "`headers`"),
    _small(apps.REWRITE, "`rewrite`"),
    _small(apps.PYTHON, "Python plugin"),
    _small(apps.ROUTES, "1,000 routes", replace(_GET, path="/part/{n}/item")),
    *_compression(),
    _download("64k", "64 KiB", 600),
    _download("1m", "1 MiB", 80),
    _upload("16k", "16 KiB", 16 << 10, 800),
    _upload("1m", "1 MiB", 1 << 20, 64),
    replace(_EVENTS, title="Event of a stream"),
    Feature("websocket-100", "WebSocket echo, 100 bytes", apps.LIVE, Messages(2_000, 100)),
    Feature("websocket-64k", "WebSocket echo, 64 KiB", apps.LIVE, Messages(400, 64 << 10)),
    _grpc("100", "100 bytes", 100, count=800, streams=4),
    _grpc("1m", "1 MiB", 1 << 20, count=32, streams=1),
    _model_call("small", "one line", calls.chat, 0),
    _model_call("chat-100k", "100 kB chat", calls.chat, 100_000),
    _model_call("agent-100k", "100 kB of tool calls", calls.agent, 100_000),
    _model_call("agent-1m", "1 MB of tool calls", calls.agent, 1_000_000),
    _model_call(
        "anthropic-1m", "the same for Anthropic", calls.anthropic_agent, 1_000_000, "/v1/messages"
    ),
    _model_call("short-1m", "1 MB of short messages", calls.short_messages, 1_000_000),
    _model_call("chinese-1m", "1 MB of escaped Chinese", calls.chinese, 1_000_000),
    _model_call("images-1m", "1 MB of images", calls.images, 1_000_000),
    Feature(
        "model-events",
        "Event of a model's reply",
        apps.MODELS,
        replace(_STREAM, credential="key"),
        _EVENTS,
    ),
    Feature("sdk", "SDK, including its aiohttp app", apps.SDK, _GET, _SIDECAR, counts_origin=True),
    Feature("dns-udp", "DNS query over UDP", apps.API, Queries(10_000)),
    Feature("dns-http", "DNS query over HTTP, with a JWT", apps.API, _RESOLVE, _PLAIN),
    Feature("dns-batch", "Batch of ten such queries", apps.API, _RESOLVE_BATCH, _PLAIN),
)
