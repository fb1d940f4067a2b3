"""Request bodies of model calls, in the shapes that cost a JSON reader most differently."""

import base64
import json
import random
import sysconfig
from collections.abc import Callable
from functools import cache
from pathlib import Path

MODEL = "whole"
STREAMING_MODEL = "streaming"

Json = dict[str, object]
Turn = Callable[[random.Random], list[Json]]
"""Returns the messages of one more turn of a conversation."""

_WORDS = ("the", "of", "a", "model", "gateway", "request,", "café", '"quoted"', "2048", "done.\n")


@cache
def source_code() -> str:
    """Return over 2 MB of real text, which compresses and escapes as real responses do."""
    library = Path(sysconfig.get_path("stdlib"))
    return "".join(path.read_text() for path in sorted(library.glob("*.py")))


def _prose(rng: random.Random, words: int) -> str:
    return " ".join(rng.choices(_WORDS, k=words))


def _code(rng: random.Random) -> str:
    start = rng.randrange(2_000_000)
    return source_code()[start : start + rng.randrange(200, 3_200)]


def chat(rng: random.Random) -> list[Json]:
    return [{"role": role, "content": _prose(rng, 200)} for role in ("assistant", "user")]


def short_messages(rng: random.Random) -> list[Json]:
    return [{"role": role, "content": _prose(rng, 12)} for role in ("assistant", "user")]


def chinese(rng: random.Random) -> list[Json]:
    """Python's `json` module, like several SDKs, writes each of these characters as an escape."""
    return [{"role": "user", "content": "".join(map(chr, rng.sample(range(0x4E00, 0x9FFF), 400)))}]


def agent(rng: random.Random) -> list[Json]:
    call_id = f"call_{rng.getrandbits(64):x}"
    function = {"name": "read", "arguments": json.dumps({"path": f"{call_id}.py"})}
    call = {"id": call_id, "type": "function", "function": function}
    return [
        {"role": "assistant", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": call_id, "content": _code(rng)},
    ]


def anthropic_agent(rng: random.Random) -> list[Json]:
    call_id = f"toolu_{rng.getrandbits(64):x}"
    thought = {"type": "text", "text": _prose(rng, 30)}
    call = {"type": "tool_use", "id": call_id, "name": "read", "input": {"path": f"{call_id}.py"}}
    result = {"type": "tool_result", "tool_use_id": call_id, "content": _code(rng)}
    return [
        {"role": "assistant", "content": [thought, call]},
        {"role": "user", "content": [result]},
    ]


def images(rng: random.Random) -> list[Json]:
    url = f"data:image/png;base64,{base64.b64encode(rng.randbytes(187_500)).decode()}"
    return [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]


@cache
def conversation(turn: Turn = chat, size: int = 0, *, stream: bool = False) -> bytes:
    """Return a call that has a greeting, and then turns until it has `size` bytes."""
    rng = random.Random(0)
    messages: list[Json] = [{"role": "user", "content": "Hello!"}]
    while size > 0:
        added = turn(rng)
        messages += added
        size -= len(json.dumps(added))
    model = STREAMING_MODEL if stream else MODEL
    call = {"model": model, "max_tokens": 500, "stream": stream, "messages": messages}
    return json.dumps(call).encode()
