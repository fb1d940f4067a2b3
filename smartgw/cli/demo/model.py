"""The demo's fake models: one echoes the prompt and the other reverses it.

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
class ModelResponse:
    """A model response. `parts` holds either the stream's events or a single JSON document."""

    status: int
    media_type: str
    parts: tuple[bytes, ...]


def respond(operation: str, call: Mapping[str, Any]) -> ModelResponse:
    """Return the response to a model call. `operation` is the path after `/v1/`."""
    handler = _FORMATS.get(operation)
    if handler is None:
        error = {"message": f"unknown operation {operation}", "type": "invalid_request_error"}
        return _json_response({"error": error}, 404)
    return handler(call)


def _json_response(value: object, status: int = 200) -> ModelResponse:
    return ModelResponse(status, "application/json", (f"{json.dumps(value)}\n".encode(),))


def _stream(events: Iterator[bytes]) -> ModelResponse:
    return ModelResponse(200, "text/event-stream", tuple(events))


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
    return [word for item in value for word in _words(item)] if isinstance(value, list) else []


def _generate_reply(
    call: Mapping[str, Any], prompt: object, *limit_fields: str
) -> tuple[list[str], int, bool]:
    """Return the reply's words, the prompt's token count, and whether the reply was truncated."""
    prompt_words = _words(prompt)
    last = prompt[-1] if isinstance(prompt, list) and prompt else prompt
    user_words = [word for word in _words(last) if word not in ("user", "assistant")]
    if call.get("model") == MIRROR:
        user_words.reverse()
    max_tokens = next((call[name] for name in limit_fields if call.get(name)), DEFAULT_TOKENS)
    reply = ["You", "said:", *user_words]
    return reply[:max_tokens], len(prompt_words), len(reply) > max_tokens


def _chat(call: Mapping[str, Any]) -> ModelResponse:
    words, prompt_tokens, truncated = _generate_reply(
        call, call.get("messages"), "max_completion_tokens", "max_tokens"
    )
    base = {"id": "chatcmpl-demo", "created": 0, "model": call.get("model", MODEL)}
    usage = {"prompt_tokens": prompt_tokens, "completion_tokens": len(words)}
    usage["total_tokens"] = prompt_tokens + len(words)
    finish = "length" if truncated else "stop"
    message: dict[str, Any] = {"role": "assistant", "content": " ".join(words)}
    if call.get("tools") and call["messages"][-1].get("role") == "user":
        function = {"name": call["tools"][0]["function"]["name"], "arguments": "{}"}
        tool_call = {"index": 0, "id": "call-demo", "type": "function", "function": function}
        message, finish = (
            {"role": "assistant", "content": None, "tool_calls": [tool_call]},
            "tool_calls",
        )

    def events() -> Iterator[bytes]:
        chunk = {**base, "object": "chat.completion.chunk"}
        deltas = [{"content": word} for word in _as_deltas(words)]
        for delta in [message] if message["content"] is None else deltas:
            yield _event(
                {**chunk, "choices": [{"index": 0, "delta": delta, "finish_reason": None}]}
            )
        yield _event({**chunk, "choices": [{"index": 0, "delta": {}, "finish_reason": finish}]})
        if (call.get("stream_options") or {}).get("include_usage"):
            yield _event({**chunk, "choices": [], "usage": usage})
        yield _DONE

    if call.get("stream"):
        return _stream(events())
    choice = {"index": 0, "message": message, "finish_reason": finish}
    return _json_response(
        {**base, "object": "chat.completion", "choices": [choice], "usage": usage}
    )


def _completions(call: Mapping[str, Any]) -> ModelResponse:
    words, prompt_tokens, truncated = _generate_reply(call, call.get("prompt"), "max_tokens")
    base = {"id": "cmpl-demo", "object": "text_completion", "created": 0, "model": MODEL}
    usage = {"prompt_tokens": prompt_tokens, "completion_tokens": len(words)}
    usage["total_tokens"] = prompt_tokens + len(words)
    finish = "length" if truncated else "stop"

    def events() -> Iterator[bytes]:
        for word in _as_deltas(words):
            yield _event({**base, "choices": [{"index": 0, "text": word, "finish_reason": None}]})
        if (call.get("stream_options") or {}).get("include_usage"):
            yield _event({**base, "choices": [], "usage": usage})
        yield _DONE

    if call.get("stream"):
        return _stream(events())
    choice = {"index": 0, "text": " ".join(words), "finish_reason": finish}
    return _json_response({**base, "choices": [choice], "usage": usage})


def _responses(call: Mapping[str, Any]) -> ModelResponse:
    words, prompt_tokens, truncated = _generate_reply(call, call.get("input"), "max_output_tokens")
    text, part = " ".join(words), {"type": "output_text", "annotations": []}
    item = {"id": "msg-demo", "type": "message", "role": "assistant", "status": "completed"}
    usage = {
        "input_tokens": prompt_tokens,
        "input_tokens_details": {"cached_tokens": 0},
        "output_tokens": len(words),
        "output_tokens_details": {"reasoning_tokens": 0},
        "total_tokens": prompt_tokens + len(words),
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
    status = "incomplete" if truncated else "completed"
    final_response = {**base, "status": status, "output": output, "usage": usage}

    def events() -> Iterator[bytes]:
        initial_response: dict[str, Any] = {
            **base,
            "status": "in_progress",
            "output": [],
            "usage": None,
        }
        position = {"item_id": "msg-demo", "output_index": 0, "content_index": 0}
        payloads: list[dict[str, Any]] = [
            {"type": "response.created", "response": initial_response}
        ]
        payloads += [
            {"type": "response.output_text.delta", **position, "delta": word, "logprobs": []}
            for word in _as_deltas(words)
        ]
        payloads.append({"type": f"response.{status}", "response": final_response})
        for number, payload in enumerate(payloads):
            yield _event({**payload, "sequence_number": number}, named=True)

    return _stream(events()) if call.get("stream") else _json_response(final_response)


def _messages(call: Mapping[str, Any]) -> ModelResponse:
    words, prompt_tokens, truncated = _generate_reply(call, call.get("messages"), "max_tokens")
    prompt_tokens += len(_words(call.get("system")))
    base = {"id": "msg-demo", "type": "message", "role": "assistant"}
    base |= {"model": call.get("model", MODEL)}
    stop = {"stop_reason": "max_tokens" if truncated else "end_turn", "stop_sequence": None}
    usage = {"input_tokens": prompt_tokens, "output_tokens": len(words)}

    def events() -> Iterator[bytes]:
        no_stop = {"stop_reason": None, "stop_sequence": None}
        start: dict[str, Any] = {
            **base,
            **no_stop,
            "content": [],
            "usage": {**usage, "output_tokens": 1},
        }
        yield _event({"type": "message_start", "message": start}, named=True)
        block = {"type": "text", "text": ""}
        yield _event(
            {"type": "content_block_start", "index": 0, "content_block": block}, named=True
        )
        for word in _as_deltas(words):
            delta = {"type": "text_delta", "text": word}
            yield _event({"type": "content_block_delta", "index": 0, "delta": delta}, named=True)
        yield _event({"type": "content_block_stop", "index": 0}, named=True)
        final_usage = {"output_tokens": len(words)}
        yield _event({"type": "message_delta", "delta": stop, "usage": final_usage}, named=True)
        yield _event({"type": "message_stop"}, named=True)

    if call.get("stream"):
        return _stream(events())
    content = [{"type": "text", "text": " ".join(words)}]
    return _json_response({**base, **stop, "content": content, "usage": usage})


def _embeddings(call: Mapping[str, Any]) -> ModelResponse:
    inputs = call.get("input")
    texts = inputs if isinstance(inputs, list) else [inputs]
    data = [
        {"object": "embedding", "index": number, "embedding": _vector(text)}
        for number, text in enumerate(texts)
    ]
    prompt_tokens = len(_words(inputs))
    usage = {"prompt_tokens": prompt_tokens, "total_tokens": prompt_tokens}
    return _json_response({"object": "list", "model": MODEL, "data": data, "usage": usage})


def _vector(text: object) -> list[float]:
    digest = hashlib.sha256(json.dumps(text).encode()).digest()
    return [octet / 255 for octet in digest[:_DIMENSIONS]]


def _count_tokens(call: Mapping[str, Any]) -> ModelResponse:
    return _json_response({"input_tokens": len(_words(call.get("messages")))})


def _as_deltas(words: list[str]) -> list[str]:
    """Turn words into stream deltas, with a leading space on all but the first."""
    return [word if number == 0 else f" {word}" for number, word in enumerate(words)]


_FORMATS: Final[Mapping[str, Callable[[Mapping[str, Any]], ModelResponse]]] = {
    "chat/completions": _chat,
    "completions": _completions,
    "responses": _responses,
    "messages": _messages,
    "embeddings": _embeddings,
    "messages/count_tokens": _count_tokens,
}
MODELS: Final = {
    "object": "list",
    "data": [
        {"id": name, "object": "model", "created": 0, "owned_by": "smartgw"}
        for name in (MODEL, MIRROR)
    ],
}
"""The response to `GET /v1/models`."""
