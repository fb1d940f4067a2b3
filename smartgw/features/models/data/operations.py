"""Identifies the operation of a call and how it is charged."""

import re
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final
from urllib.parse import unquote_to_bytes

from smartgw.features.models.data import layouts
from smartgw.features.models.data.layouts import BodyLayout
from smartgw.proxy.auth.api_keys import is_ambiguous_path
from smartgw.routing.access_config import AppAccessConfig, AppProtocol
from smartgw.routing.rules.routed import Routed


class EventStyle(Enum):
    """How an event stream reports its usage and signals its end."""

    CHAT = auto()
    MESSAGES = auto()
    RESPONSES = auto()
    OLLAMA = auto()


@dataclass(frozen=True, slots=True)
class CallFormat:
    """A request format that is charged by tokens.

    Attributes:
        name: the path under `/v1/`, or under `/` for Ollama.
        layout: the fields that the gateway reads, and where files may appear.
        caps: the request fields that limit the output. A nested field is `group/name`.
        cap: the cap field that the gateway sets. If empty, the app's settings name the field.
        requests_usage: whether a stream reports usage only on request.
        input, output: fields of `usage`. Without `output`, all tokens are input.
        cached, cache_write: the paths within `usage` at which servers report the input tokens that
            they read from and wrote to their cache.
        excludes_cache: whether `input` leaves out those tokens.
        batch: fields that may list several inputs, each of which is processed separately.
        query: the field that is processed again with each of these inputs.
        allows_zero_cap: whether a cap of 0 is valid, which processes only the prompt.
    """

    name: str
    layout: BodyLayout
    caps: tuple[str, ...] = ()
    cap: str = ""
    requests_usage: bool = False
    input: str = "prompt_tokens"
    output: str = ""
    cached: tuple[tuple[str, ...], ...] = ()
    cache_write: tuple[tuple[str, ...], ...] = ()
    excludes_cache: bool = False
    style: EventStyle = EventStyle.CHAT
    batch: tuple[str, ...] = ()
    query: str = ""
    allows_zero_cap: bool = False

    @property
    def path(self) -> bytes:
        """The request path."""
        return (b"/" if self.style is EventStyle.OLLAMA else b"/v1/") + self.name.encode()


_OLLAMA_EMBED: Final = CallFormat(
    "api/embed",
    layouts.OLLAMA,
    input="prompt_eval_count",
    style=EventStyle.OLLAMA,
    batch=("input",),
)
_OLLAMA_CHAT: Final = CallFormat(
    "api/chat",
    layouts.OLLAMA,
    caps=("options/num_predict",),
    cap="options/num_predict",
    input="prompt_eval_count",
    output="eval_count",
    cached=(("prompt_eval_cached_count",),),
    style=EventStyle.OLLAMA,
)
_CACHED: Final = (
    ("prompt_tokens_details", "cached_tokens"),
    ("prompt_token_details", "cached_tokens"),
    ("prompt_cache_hit_tokens",),
    ("cached_tokens",),
    ("num_cached_tokens",),
)
_CACHE_WRITE: Final = (
    ("prompt_tokens_details", "cache_write_tokens"),
    ("cache_creation_input_tokens",),
)
FORMATS: Final = {
    call_format.path: call_format
    for call_format in (
        CallFormat(
            "chat/completions",
            layouts.CHAT,
            caps=("max_tokens", "max_completion_tokens"),
            requests_usage=True,
            output="completion_tokens",
            cached=_CACHED,
            cache_write=_CACHE_WRITE,
        ),
        CallFormat(
            "completions",
            layouts.COMPLETIONS,
            caps=("max_tokens",),
            cap="max_tokens",
            requests_usage=True,
            output="completion_tokens",
            cached=_CACHED,
            cache_write=_CACHE_WRITE,
            batch=("prompt", "prompt_embeds"),
            allows_zero_cap=True,
        ),
        CallFormat(
            "responses",
            layouts.RESPONSES,
            caps=("max_output_tokens",),
            cap="max_output_tokens",
            input="input_tokens",
            output="output_tokens",
            cached=(("input_tokens_details", "cached_tokens"),),
            cache_write=(("input_tokens_details", "cache_write_tokens"),),
            style=EventStyle.RESPONSES,
        ),
        CallFormat(
            "messages",
            layouts.MESSAGES,
            caps=("max_tokens",),
            cap="max_tokens",
            input="input_tokens",
            output="output_tokens",
            cached=(("cache_read_input_tokens",),),
            cache_write=(("cache_creation_input_tokens",),),
            excludes_cache=True,
            style=EventStyle.MESSAGES,
            allows_zero_cap=True,
        ),
        CallFormat("embeddings", layouts.EMBEDDINGS, batch=("input",)),
        CallFormat("rerank", layouts.RERANK, batch=("documents", "texts"), query="query"),
        CallFormat("score", layouts.SCORE, batch=("text_2",), query="text_1"),
        CallFormat("classify", layouts.EMBEDDINGS, batch=("input",)),
        CallFormat("moderations", layouts.MODERATIONS, batch=("input",)),
        _OLLAMA_CHAT,
        replace(_OLLAMA_CHAT, name="api/generate"),
        _OLLAMA_EMBED,
        replace(_OLLAMA_EMBED, name="api/embeddings"),
    )
}
"""Formats by request path. All use POST."""
_FORMATS_BY_NAME: Final = {known.name.encode(): known for known in FORMATS.values()}

SHOW_PATH: Final = b"/api/show"
TOKEN_COUNTS: Final = (
    b"/v1/messages/count_tokens",
    b"/v1/responses/input_tokens",
    b"/v1/tokenize",
    b"/v1/detokenize",
)
_SINGLE_UNIT_OPERATIONS: Final = {
    (b"GET", b"/v1/models"),
    (b"GET", b"/api/tags"),
    (b"GET", b"/api/version"),
    (b"POST", SHOW_PATH),
    *((b"POST", path) for path in TOKEN_COUNTS),
}
"""Methods and paths that cost one unit."""
_BY_ID: Final = re.compile(
    rb"GET /v1/models/[^/]+"
    rb"|GET /v1/responses/[^/]+(?:/input_items)?"
    rb"|DELETE /v1/responses/[^/]+"
    rb"|POST /v1/responses/[^/]+/cancel"
)
"""The operations that address a single model or response, which also cost one unit."""
LLM_PATHS: Final = (
    "GET /api/tags, /api/version, "
    "/v1/models, /v1/models/{model}, /v1/responses/{id} and /v1/responses/{id}/input_items; "
    "DELETE /v1/responses/{id}; POST "
    + ", ".join(
        (
            *(path.decode() for path in FORMATS),
            "/api/show",
            *(path.decode() for path in TOKEN_COUNTS),
            "/v1/responses/{id}/cancel",
        )
    )
)
_MAX_DIGITS: Final = 10
"""Maximum number of digits in a price."""
_MODELS: Final = [b"", b"v2", b"models"]
_V2: Final = re.compile(rb"GET /v2(?:/.*)?|POST /v2/models/[^/]*(?:/versions/[^/]*)?/infer")
V2_PATHS: Final = "GET /v2 and all below; POST /v2/models/{model}[/versions/{version}]/infer"


def find_operation(terms: AppAccessConfig, method: bytes, target: bytes) -> CallFormat | int | None:
    """Return the format of a token-based call, or the units that a fixed-price call costs.

    Returns None if the app does not support the operation.
    """
    if terms.protocol is AppProtocol.HTTP:
        return 1
    path = target.partition(b"?")[0]
    if method == b"HEAD":
        if path == b"/" and terms.llm is not None:
            return 1  # the Ollama CLI checks that the server is running
        method = b"GET"
    if terms.llm is not None and method == b"POST" and (known := FORMATS.get(path)) is not None:
        return known
    name = b"%b %b" % (method, path)
    if terms.llm is None:
        return 1 if _V2.fullmatch(name) and not is_ambiguous_path(path) else None
    is_by_id = _BY_ID.fullmatch(name) and not is_ambiguous_path(path)
    if is_by_id or (method, path) in _SINGLE_UNIT_OPERATIONS:
        return 1
    return next(
        (units for priced_path, units in terms.llm.paths if priced_path.encode() == name), None
    )


def forwarded_operation(routed: Routed | None) -> CallFormat | int | None:
    """Return the format or price specified by the peer that forwarded the request, or None."""
    if routed is None or not routed.operation:
        return None
    if routed.operation.isdigit() and len(routed.operation) <= _MAX_DIGITS:
        return int(routed.operation)
    return _FORMATS_BY_NAME.get(routed.operation)


def find_rewritten(
    terms: AppAccessConfig, method: bytes, target: bytes, requested: CallFormat | int
) -> CallFormat | int:
    """Return what a call is charged as when rules have changed its target.

    Args:
        target: the target that the upstream gets. An upstream URL puts its own path in front, so
            a format is recognized by the end of the path.
        requested: the operation that the client requested.
    """
    if terms.llm is not None and method == b"POST":
        path = unquote_to_bytes(target.partition(b"?")[0]).lower().rstrip(b"/")
        if isinstance(requested, CallFormat) and path.endswith(requested.path):
            return requested
        for known in FORMATS.values():  # "chat/completions" comes before "completions"
            if path.endswith(b"/" + known.name.encode()):
                return known
    served = find_operation(terms, method, target)
    if isinstance(requested, int) and isinstance(served, int):
        return max(requested, served)
    return requested


def takes_model(target: bytes) -> bool:
    """Return whether a fixed-price operation is known to have a `model` field."""
    path = target.partition(b"?")[0]
    return path in (*TOKEN_COUNTS, SHOW_PATH) or path.startswith((b"/v1/audio/", b"/v1/images/"))


def model_in(terms: AppAccessConfig, target: bytes) -> str | None:
    """Return the model named in an Open Inference Protocol path, or None."""
    parts = target.partition(b"?")[0].split(b"/", 4)
    if terms.protocol is not AppProtocol.V2 or parts[:3] != _MODELS or len(parts) < 4:
        return None
    return unquote_to_bytes(parts[3]).decode(errors="replace")


def paths_of(terms: AppAccessConfig) -> str:
    """Describe the operations that an app supports, for an error message."""
    if terms.llm is None:
        return V2_PATHS
    return "; ".join((LLM_PATHS, *(path for path, _ in terms.llm.paths)))
