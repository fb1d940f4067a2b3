"""The demo's fake models: one echoes the prompt and the other reverses it (contract 12.3).

They support the OpenAI and Anthropic API formats. Responses are deterministic, and each word counts
as one token.
"""

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

MODEL: Final = "parrot"
MIRROR: Final = "mirror"
"""The model that reverses the words of the prompt."""
DEFAULT_TOKENS: Final = 64
"""The maximum response length in words when the call sets no token limit."""
_DIMENSIONS: Final = 8
_DONE: Final = b"data: [DONE]\n\n"


@dataclass(frozen=True, slots=True)
class ModelAnswer:
    """A model response. `parts` holds either the stream's events or a single JSON document."""

    status: int
    media_type: str
    parts: tuple[bytes, ...]


def answer(operation: str, call: Mapping[str, Any]) -> ModelAnswer:
    """Return the response to a model call. `operation` is the path after `/v1/`."""
    make = _FORMATS.get(operation)
    if make is None:
        error = {"message": f"unknown operation {operation}", "type": "invalid_request_error"}
        return _whole({"error": error}, 404)
    return make(call)


def _whole(value: object, status: int = 200) -> ModelAnswer:
    return ModelAnswer(status, "application/json", (f"{json.dumps(value)}\n".encode(),))


def _stream(events: Iterator[bytes]) -> ModelAnswer:
    return ModelAnswer(200, "text/event-stream", tuple(events))


def _event(value: Mapping[str, Any], *, named: bool = False) -> bytes:
    name = f"event: {value['type']}\n" if named else ""
    return f"{name}data: {json.dumps(value)}\n\n".encode()


def _words(value: object) -> list[str]:
    """Return all words in a prompt, including those in nested messages."""
    if isinstance(value, str):
        return value.split()
    if isinstance(value, Mapping):
        return [
            word
            for name in ("role", "content", "text", "input")
            for word in _words(value.get(name))
        ]
    return [word for each in value for word in _words(each)] if isinstance(value, list) else []


def _said(call: Mapping[str, Any], prompt: object, *caps: str) -> tuple[list[str], int, bool]:
    """Return the reply's words, the prompt's token count, and whether the reply was truncated."""
    asked = _words(prompt)
    last = prompt[-1] if isinstance(prompt, list) and prompt else prompt
    heard = [word for word in _words(last) if word not in ("user", "assistant")]
    if call.get("model") == MIRROR:
        heard.reverse()
    most = next((call[name] for name in caps if call.get(name)), DEFAULT_TOKENS)
    spoken = ["You", "said:", *heard]
    return spoken[:most], len(asked), len(spoken) > most


def _chat(call: Mapping[str, Any]) -> ModelAnswer:
    words, asked, cut = _said(call, call.get("messages"), "max_completion_tokens", "max_tokens")
    base = {"id": "chatcmpl-demo", "created": 0, "model": call.get("model", MODEL)}
    usage = {"prompt_tokens": asked, "completion_tokens": len(words)}
    usage["total_tokens"] = asked + len(words)
    finish = "length" if cut else "stop"
    message: dict[str, Any] = {"role": "assistant", "content": " ".join(words)}
    if call.get("tools") and call["messages"][-1].get("role") == "user":
        function = {"name": call["tools"][0]["function"]["name"], "arguments": "{}"}
        used = {"index": 0, "id": "call-demo", "type": "function", "function": function}
        message, finish = {"role": "assistant", "content": None, "tool_calls": [used]}, "tool_calls"

    def events() -> Iterator[bytes]:
        kind = {**base, "object": "chat.completion.chunk"}
        deltas = [{"content": word} for word in _spaced(words)]
        for delta in [message] if message["content"] is None else deltas:
            yield _event({**kind, "choices": [{"index": 0, "delta": delta, "finish_reason": None}]})
        yield _event({**kind, "choices": [{"index": 0, "delta": {}, "finish_reason": finish}]})
        if (call.get("stream_options") or {}).get("include_usage"):
            yield _event({**kind, "choices": [], "usage": usage})
        yield _DONE

    if call.get("stream"):
        return _stream(events())
    choice = {"index": 0, "message": message, "finish_reason": finish}
    return _whole({**base, "object": "chat.completion", "choices": [choice], "usage": usage})


def _completions(call: Mapping[str, Any]) -> ModelAnswer:
    words, asked, cut = _said(call, call.get("prompt"), "max_tokens")
    base = {"id": "cmpl-demo", "object": "text_completion", "created": 0, "model": MODEL}
    usage = {"prompt_tokens": asked, "completion_tokens": len(words)}
    usage["total_tokens"] = asked + len(words)
    finish = "length" if cut else "stop"

    def events() -> Iterator[bytes]:
        for word in _spaced(words):
            yield _event({**base, "choices": [{"index": 0, "text": word, "finish_reason": None}]})
        if (call.get("stream_options") or {}).get("include_usage"):
            yield _event({**base, "choices": [], "usage": usage})
        yield _DONE

    if call.get("stream"):
        return _stream(events())
    choice = {"index": 0, "text": " ".join(words), "finish_reason": finish}
    return _whole({**base, "choices": [choice], "usage": usage})


def _responses(call: Mapping[str, Any]) -> ModelAnswer:
    words, asked, cut = _said(call, call.get("input"), "max_output_tokens")
    text, part = " ".join(words), {"type": "output_text", "annotations": []}
    item = {"id": "msg-demo", "type": "message", "role": "assistant", "status": "completed"}
    usage = {
        "input_tokens": asked,
        "input_tokens_details": {"cached_tokens": 0},
        "output_tokens": len(words),
        "output_tokens_details": {"reasoning_tokens": 0},
        "total_tokens": asked + len(words),
    }
    base = {
        "id": "resp-demo",
        "object": "response",
        "created_at": 0,
        "model": call.get("model", MODEL),
        "tools": [],
        "tool_choice": "auto",
        "parallel_tool_calls": True,
    }
    output = [{**item, "content": [{**part, "text": text}]}]
    status = "incomplete" if cut else "completed"
    done = {**base, "status": status, "output": output, "usage": usage}

    def events() -> Iterator[bytes]:
        begun = {**base, "status": "in_progress", "output": [], "usage": None}
        place = {"item_id": "msg-demo", "output_index": 0, "content_index": 0}
        told: list[dict[str, Any]] = [{"type": "response.created", "response": begun}]
        told += [
            {"type": "response.output_text.delta", **place, "delta": word, "logprobs": []}
            for word in _spaced(words)
        ]
        told.append({"type": f"response.{status}", "response": done})
        for number, each in enumerate(told):
            yield _event({**each, "sequence_number": number}, named=True)

    return _stream(events()) if call.get("stream") else _whole(done)


def _messages(call: Mapping[str, Any]) -> ModelAnswer:
    words, asked, cut = _said(call, call.get("messages"), "max_tokens")
    asked += len(_words(call.get("system")))
    base = {"id": "msg-demo", "type": "message", "role": "assistant"}
    base |= {"model": call.get("model", MODEL)}
    stop = {"stop_reason": "max_tokens" if cut else "end_turn", "stop_sequence": None}
    usage = {"input_tokens": asked, "output_tokens": len(words)}

    def events() -> Iterator[bytes]:
        nothing = {"stop_reason": None, "stop_sequence": None}
        start: dict[str, Any] = {
            **base,
            **nothing,
            "content": [],
            "usage": {**usage, "output_tokens": 1},
        }
        yield _event({"type": "message_start", "message": start}, named=True)
        block = {"type": "text", "text": ""}
        yield _event(
            {"type": "content_block_start", "index": 0, "content_block": block}, named=True
        )
        for word in _spaced(words):
            delta = {"type": "text_delta", "text": word}
            yield _event({"type": "content_block_delta", "index": 0, "delta": delta}, named=True)
        yield _event({"type": "content_block_stop", "index": 0}, named=True)
        told = {"output_tokens": len(words)}
        yield _event({"type": "message_delta", "delta": stop, "usage": told}, named=True)
        yield _event({"type": "message_stop"}, named=True)

    if call.get("stream"):
        return _stream(events())
    content = [{"type": "text", "text": " ".join(words)}]
    return _whole({**base, **stop, "content": content, "usage": usage})


def _embeddings(call: Mapping[str, Any]) -> ModelAnswer:
    given = call.get("input")
    texts = given if isinstance(given, list) else [given]
    data = [
        {"object": "embedding", "index": number, "embedding": _vector(text)}
        for number, text in enumerate(texts)
    ]
    asked = len(_words(given))
    usage = {"prompt_tokens": asked, "total_tokens": asked}
    return _whole({"object": "list", "model": MODEL, "data": data, "usage": usage})


def _vector(text: object) -> list[float]:
    digest = hashlib.sha256(json.dumps(text).encode()).digest()
    return [octet / 255 for octet in digest[:_DIMENSIONS]]


def _count(call: Mapping[str, Any]) -> ModelAnswer:
    return _whole({"input_tokens": len(_words(call.get("messages")))})


def _spaced(words: list[str]) -> list[str]:
    """Turn words into stream deltas, with a leading space on all but the first."""
    return [word if number == 0 else f" {word}" for number, word in enumerate(words)]


_FORMATS: Final[Mapping[str, Callable[[Mapping[str, Any]], ModelAnswer]]] = {
    "chat/completions": _chat,
    "completions": _completions,
    "responses": _responses,
    "messages": _messages,
    "embeddings": _embeddings,
    "messages/count_tokens": _count,
}
MODELS: Final = {
    "object": "list",
    "data": [
        {"id": name, "object": "model", "created": 0, "owned_by": "smartgw"}
        for name in (MODEL, MIRROR)
    ],
}
"""The response to `GET /v1/models`."""
