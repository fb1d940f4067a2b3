"""A stand-in for OpenAI's and Anthropic's APIs, whose replies follow the types in their SDKs.

It answers a question by calling the client's first tool, and then repeats that tool's result.
"""

import json
from collections.abc import Iterator
from itertools import count
from typing import Any

from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.gateways.budget_gateway import stream

INPUT_TOKENS = 2_000
CACHE_WRITE_TOKENS = 500
OUTPUT_TOKENS = 6_000
"""What every reply needs, most of it for reasoning."""
_MAX_ID = 64
_ARGUMENTS = {"cmd": "echo sunny"}

type Json = dict[str, Any]


class Refusal(Exception):
    """The provider would respond with 400."""


class ModelProvider:
    """Serves Responses, Chat Completions and Messages on a loopback port.

    Attributes:
        calls: the bodies of the calls so far.
    """

    def __init__(self) -> None:
        self.calls: list[Json] = []
        self._numbers = count()
        self._stored: dict[str, Json] = {}
        self._server = Upstream(per_request(self._serve))
        self.url = f"{self._server.address}/v1"

    def close(self) -> None:
        self._server.close()

    def _serve(self, connection: Connection, request: Request) -> None:
        connection.read_body(request)
        call = json.loads(request.body or b"{}")
        self.calls.append(call)
        operation = request.raw_target.decode().partition("?")[0].removeprefix("/v1/")
        status = "200 OK"
        try:
            reply = self._reply(operation, call)
        except Refusal as refusal:
            status, reply = "400 Bad Request", {"error": {"message": str(refusal)}}
        if call.get("stream") and "error" not in reply:
            events = _message_events(reply) if operation == "messages" else _response_events(reply)
            stream(connection, map(_encode, count(), events))
        else:
            connection.reply(json.dumps(reply).encode(), status, "Content-Type: application/json")

    def _reply(self, operation: str, call: Json) -> Json:
        match operation.split("/"):
            case ["responses"]:
                return self._response(call)
            case ["responses", "input_tokens"]:
                self._items(call)
                return {"object": "response.input_tokens", "input_tokens": INPUT_TOKENS}
            case ["responses", response_id]:
                return self._find(response_id)
            case ["messages"]:
                return self._message(call)
            case _:
                return self._completion(call)

    def _new_id(self, prefix: str) -> str:
        return f"{prefix}_{next(self._numbers):048x}"

    def _find(self, stored_id: str) -> Json:
        if stored_id not in self._stored:
            raise Refusal(f"{stored_id} was not found")
        return self._stored[stored_id]

    def _items(self, call: Json) -> list[Json]:
        if call.get("previous_response_id"):
            self._find(call["previous_response_id"])
        items = [{}] if isinstance(call["input"], str) else call["input"]
        if any(len(item.get("id") or "") > _MAX_ID for item in items):
            raise Refusal("an item's id is too long")
        return [
            self._find(item["id"]) if item.get("type") == "item_reference" else item
            for item in items
        ]

    def _response(self, call: Json) -> Json:
        items = self._items(call)
        tools = [
            *call.get("tools", ()),
            *(tool for item in items for tool in item.get("tools", ())),
        ]
        function = next((tool for tool in tools if tool["type"] == "function"), None)
        result = items[-1]["output"] if items[-1].get("type") == "function_call_output" else None
        reasoning = {"type": "reasoning", "id": self._new_id("rs"), "summary": []}
        if "reasoning.encrypted_content" in call.get("include", ()):
            reasoning["encrypted_content"] = "c2VjcmV0"
        answer: Json
        if function is not None and result is None:
            answer = {"type": "function_call", "id": self._new_id("fc"), "name": function["name"]}
            answer |= {"call_id": self._new_id("call"), "arguments": json.dumps(_ARGUMENTS)}
        else:
            text = {"type": "output_text", "text": f"It is {result}", "annotations": []}
            answer = {"type": "message", "id": self._new_id("msg"), "role": "assistant"}
            answer["content"] = [text]
        output = [reasoning, {**answer, "status": "completed"}]
        response = {
            "id": self._new_id("resp"),
            "object": "response",
            "created_at": 1,
            "model": call["model"],
            "status": "completed",
            "output": output,
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
            "usage": {
                "input_tokens": INPUT_TOKENS,
                "input_tokens_details": {
                    "cached_tokens": 0,
                    "cache_write_tokens": CACHE_WRITE_TOKENS,
                },
                "output_tokens": OUTPUT_TOKENS,
                "output_tokens_details": {"reasoning_tokens": OUTPUT_TOKENS - 10},
                "total_tokens": INPUT_TOKENS + OUTPUT_TOKENS,
            },
        }
        if call.get("max_output_tokens", OUTPUT_TOKENS) < OUTPUT_TOKENS:
            response |= {"status": "incomplete", "output": []}
            response["incomplete_details"] = {"reason": "max_output_tokens"}
        if call.get("store") is not False:
            self._stored |= {item["id"]: item for item in (response, *output)}
        if call.get("background"):
            return response | {"status": "queued", "output": [], "usage": None}
        return response

    def _message(self, call: Json) -> Json:
        if previous := call.get("thread", {}).get("previous_message_id"):
            self._find(previous)
        last = call["messages"][-1]["content"][-1]
        result = last.get("content") if isinstance(last, dict) else None
        block: Json = {"type": "text", "text": f"It is {result}"}
        if call.get("tools") and result is None:
            block = {"type": "tool_use", "id": self._new_id("toolu"), "input": _ARGUMENTS}
            block["name"] = call["tools"][0]["name"]
        message = {
            "id": self._new_id("msg"),
            "type": "message",
            "role": "assistant",
            "model": call["model"],
            "content": [block],
            "stop_reason": "end_turn" if block["type"] == "text" else "tool_use",
            "stop_sequence": None,
            "usage": {
                "input_tokens": INPUT_TOKENS - CACHE_WRITE_TOKENS,
                "cache_creation_input_tokens": CACHE_WRITE_TOKENS,
                "cache_read_input_tokens": 0,
                "output_tokens": OUTPUT_TOKENS,
            },
        }
        self._stored[message["id"]] = message
        return message

    def _completion(self, call: Json) -> Json:
        last = call["messages"][-1]
        message: Json = {"role": "assistant", "content": f"It is {last['content']}"}
        if call.get("tools") and last["role"] != "tool":
            name = call["tools"][0]["function"]["name"]
            function = {"name": name, "arguments": json.dumps(_ARGUMENTS)}
            tool_call = {"id": self._new_id("call"), "type": "function", "function": function}
            message |= {"content": None, "tool_calls": [tool_call]}
        reason = "stop" if message["content"] else "tool_calls"
        return {
            "id": self._new_id("chatcmpl"),
            "object": "chat.completion",
            "created": 1,
            "model": call["model"],
            "choices": [{"index": 0, "message": message, "finish_reason": reason}],
            "usage": {
                "prompt_tokens": INPUT_TOKENS,
                "prompt_tokens_details": {"cache_write_tokens": CACHE_WRITE_TOKENS},
                "completion_tokens": OUTPUT_TOKENS,
                "total_tokens": INPUT_TOKENS + OUTPUT_TOKENS,
            },
        }


def _encode(number: int, event: Json) -> bytes:
    if event["type"].startswith("response."):
        event["sequence_number"] = number
    return f"event: {event['type']}\ndata: {json.dumps(event)}\n\n".encode()


def _response_events(response: Json) -> Iterator[Json]:
    started = {"status": "in_progress", "output": [], "usage": None}
    yield {"type": "response.created", "response": response | started}
    for index, item in enumerate(response["output"]):
        place = {"item_id": item["id"], "output_index": index}
        empty = {name: type(item[name])() for name in ("content", "arguments") if name in item}
        yield {"type": "response.output_item.added", "output_index": index, "item": item | empty}
        if item["type"] == "message":
            (part,) = item["content"]
            place["content_index"] = 0
            yield {"type": "response.content_part.added", "part": part | {"text": ""}, **place}
            delta = {"delta": part["text"], "logprobs": []}
            yield {"type": "response.output_text.delta", **delta, **place}
        elif item["type"] == "function_call":
            kind = "response.function_call_arguments.delta"
            yield {"type": kind, "delta": item["arguments"], **place}
        yield {"type": "response.output_item.done", "output_index": index, "item": item}
    yield {"type": f"response.{response['status']}", "response": response}


def _message_events(message: Json) -> Iterator[Json]:
    (block,) = message["content"]
    started = {"content": [], "stop_reason": None, "usage": message["usage"] | {"output_tokens": 1}}
    yield {"type": "message_start", "message": message | started}
    empty: Json
    if block["type"] == "text":
        empty, delta = {"text": ""}, {"type": "text_delta", "text": block["text"]}
    else:
        empty = {"input": {}}
        delta = {"type": "input_json_delta", "partial_json": json.dumps(block["input"])}
    yield {"type": "content_block_start", "index": 0, "content_block": block | empty}
    yield {"type": "content_block_delta", "index": 0, "delta": delta}
    yield {"type": "content_block_stop", "index": 0}
    end = {"stop_reason": message["stop_reason"], "stop_sequence": None}
    yield {"type": "message_delta", "delta": end, "usage": {"output_tokens": OUTPUT_TOKENS}}
    yield {"type": "message_stop"}
