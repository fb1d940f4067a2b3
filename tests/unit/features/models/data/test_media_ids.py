"""A client cannot choose the key of a cache that a model server's callers share."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from smartgw.features.models.data.body_reader import MAX_MEDIA_IDS, MAX_TEXT, BadCall
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.layouts import CHAT, FIXED_COST, RERANK, BodyLayout
from smartgw.features.models.data.operations import FORMATS
from smartgw.features.models.data.requested_model import with_model
from smartgw.features.models.data.salts import remove_client_salts

LAYOUTS = (FIXED_COST, *(call_format.layout for call_format in FORMATS.values()))


def held(data: bytes, layout: BodyLayout = CHAT, step: int = 5_000) -> HeldBody:
    """Parse a body in chunks of `step` bytes, and put `new:` in front of its media IDs."""
    body = HeldBody(layout=layout)
    for start in range(0, len(data), step):
        body.feed(data[start : start + step])
        body.parse_step()
    body.finish()
    body.replace_media_ids(lambda media_id: f"new:{media_id.decode()}")
    return body


def message(*media_ids: object) -> dict[str, Any]:
    return {"role": "user", "content": [{"uuid": media_id} for media_id in media_ids]}


def chat(*media_ids: object) -> bytes:
    return json.dumps({"messages": [message(*media_ids)]}).encode()


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda item: {"messages": [item, item]}, id="chat"),
        pytest.param(lambda item: {"messages": [[item], [item]]}, id="batch"),
        pytest.param(lambda item: {"input": [item]}, id="responses"),
        pytest.param(lambda item: {"input": [{"output": item["content"]}]}, id="tool result"),
        pytest.param(lambda item: {"input": [[item]]}, id="embeddings"),
        pytest.param(lambda item: {"query": item, "documents": ["a", item]}, id="rerank"),
        pytest.param(lambda item: {"data_1": item, "data_2": [item]}, id="score"),
    ],
)
def test_media_ids_are_replaced_whatever_the_operation(
    call: Callable[[dict[str, Any]], object],
) -> None:
    data = json.dumps(call(message("a", None, ""))).encode()
    for layout in LAYOUTS:
        sent = b"".join(held(data, layout).with_fields({}))
        assert json.loads(sent) == call(message("new:a", None, "new:"))


@pytest.mark.parametrize("step", [1, 7, 5_000])
def test_spelling_and_chunks_do_not_hide_a_media_id(step: int) -> None:
    """All other bytes are unchanged, and the client's body remains for a peer."""
    template = (
        b'{"model": %b, "messages": [{"Con\\u0074ent" : [ {"\\u0075uid" : %b ,"UUID":%b}, '
        b'{"text": "%b", "uuid": %b}]}]%b}'
    )
    text = b"x" * 10_000
    data = template % (b'"a"', b'"\\u0061\\""', b'"b"', text, '"é"'.encode(), b"")
    body = held(data, FIXED_COST, step)
    sent = b"".join(body.with_fields({"n": 1, "model": "b"}))
    assert sent == template % (
        b'"b"',
        b'"new:a\\""',
        b'"new:b"',
        text,
        b'"new:\\u00e9"',
        b', "n": 1',
    )
    assert b"".join(body.parts) == data


def test_other_fields_named_uuid_are_unchanged() -> None:
    tool_use = {"type": "tool_use", "input": {"uuid": 1, **message("a")}}
    call = {
        "uuid": "a",
        "metadata": {"uuid": "a", "files": [{"uuid": "a"}]},
        "messages": [{"uuid": "a", "content": [tool_use]}],
        "tools": [{"function": {"parameters": {"properties": {"uuid": {"type": "string"}}}}}],
    }
    data = json.dumps(call).encode()
    assert b"".join(held(data).with_fields({})) == data


def test_a_removed_or_replaced_field_takes_its_media_ids_with_it() -> None:
    call = {"cache_salt": message("a"), "options": message("b"), "query": message("c")}
    body = held(json.dumps(call).encode())
    remove_client_salts(body)
    sent = json.loads(b"".join(body.with_fields({"options": {}})))
    assert sent == {"options": {}, "query": message("new:c")}


def test_media_ids_are_replaced_in_a_call_without_a_model() -> None:
    assert b"".join(with_model(held(chat("a"), FIXED_COST), "m", add=False)) == chat("new:a")


@pytest.mark.parametrize(
    "media_id", [1, True, ["a"], {"a": 1}, pytest.param("x" * (MAX_TEXT + 1), id="long")]
)
def test_a_media_id_that_cannot_be_replaced_is_rejected(media_id: object) -> None:
    """vLLM converts a value of any type to a string."""
    with pytest.raises(BadCall, match="must be a string of at most 4,096 bytes"):
        held(chat(media_id))


def test_media_ids_are_limited_and_count_as_memory() -> None:
    longest = "x" * MAX_TEXT
    assert b"".join(held(chat(longest), step=100).with_fields({})) == chat(f"new:{longest}")
    body = held(chat(*["a"] * MAX_MEDIA_IDS))
    chunks = body.with_fields({})
    assert b"".join(chunks) == chat(*["new:a"] * MAX_MEDIA_IDS)
    assert len(chunks) < 10
    assert body.memory > 10 * body.size
    with pytest.raises(BadCall, match="at most 1,000 content parts"):
        held(chat(*["a"] * (MAX_MEDIA_IDS + 1)))


@pytest.mark.parametrize("field", ["kv_transfer_params", "ec_transfer_params"])
def test_cache_transfers_are_rejected(field: str) -> None:
    held(b'{"vllm_xargs": {"other": 1}}')
    transfer = {field: {"remote_block_ids": [1]}}
    for call, layout in (
        (transfer, CHAT),
        (transfer, FIXED_COST),
        ({"vllm_xargs": transfer}, CHAT),
        ({"vllm_xargs": transfer}, FIXED_COST),
        ({"extra_body": transfer}, CHAT),
        ({"extra_body": {"vllm_xargs": transfer}}, CHAT),
    ):
        with pytest.raises(BadCall, match=f"remove `{field}`"):
            held(json.dumps(call).encode(), layout)


def test_extra_body_cannot_carry_documents() -> None:
    """A proxy behind the gateway would move them, with their media IDs, to the top level."""
    with pytest.raises(BadCall, match="`documents` must be a top-level field"):
        held(json.dumps({"extra_body": {"documents": [message("a")]}}).encode(), RERANK)
