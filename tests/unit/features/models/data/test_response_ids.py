"""Signed response ids, and how they are replaced in bodies."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.base.errors import Reason
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.layouts import RESPONSES
from smartgw.features.models.data.response_ids import (
    MAX_UPSTREAM_ID,
    RESPONSE_AND_ITEM_IDS,
    RESPONSE_IDS,
    Home,
    IdPaths,
    IdRewriter,
    ResponseKeys,
    parse_id,
    tag_of,
)
from smartgw.features.models.data.stored_responses import deployment_of
from smartgw.routing.model_catalog import Deployment, ModelCatalog
from smartgw_hosts.protocol.identity import decode64, encode64

HOME = Home(tag_of("c1"), tag_of("gpu"), tag_of("stable"), b"h" * 16, "qwen")
OWNER = ("acme", "chat", "key", "", "k1")
OLD = b"o" * 32
NEW = b"n" * 32


def accepts(keys: ResponseKeys, text: str, owner: tuple[str, ...] = OWNER) -> bool:
    parsed = parse_id(text)
    return parsed is not None and keys.verify(owner, parsed)


def test_an_id_is_valid_only_unaltered_and_for_its_owner() -> None:
    keys = ResponseKeys([OLD])
    text = keys.sign(OWNER, HOME, "resp_1")
    parsed = parse_id(text)
    assert parsed is not None
    assert (parsed.home, parsed.upstream_id) == (HOME, "resp_1")
    assert accepts(keys, text)
    assert not accepts(keys, text, ("acme", "chat", "key", "k", "1"))
    assert not accepts(keys, text, OWNER[:2])
    data = decode64(text.removeprefix("resp_"))
    for index, octet in enumerate(data):
        altered = data[:index] + bytes([octet ^ 1]) + data[index + 1 :]
        assert not accepts(keys, "resp_" + encode64(altered))
        assert not accepts(keys, "resp_" + encode64(data[:index]))


def test_the_second_key_verifies_but_does_not_sign() -> None:
    both = ResponseKeys([NEW, OLD])
    assert accepts(both, ResponseKeys([OLD]).sign(OWNER, HOME, "r"))
    assert not accepts(ResponseKeys([OLD]), both.sign(OWNER, HOME, "r"))


def rewritten(body: bytes, size: int, *, streamed: bool, paths: IdPaths = RESPONSE_IDS) -> bytes:
    rewriter = IdRewriter(lambda text, _: "signed-" + text.encode().hex(), paths, streamed=streamed)
    parts = [rewriter.feed(body[at : at + size]) for at in range(0, len(body), size)]
    return b"".join(parts) + rewriter.finish()


NAMES = st.sampled_from(["id", "response", "previous_response_id", "response_id", '"id"', "\\"])
VALUES = st.recursive(
    st.none() | st.integers() | NAMES | st.text('"\\{}[],:\nidé', min_size=1),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=10,
)
DOCUMENTS = st.dictionaries(NAMES, VALUES)


def signed(document: object, *names: str) -> object:
    if not isinstance(document, dict):
        return document
    return {
        name: "signed-" + value.encode().hex() if name in names and type(value) is str else value
        for name, value in document.items()
    }


@given(DOCUMENTS, st.integers(1, 200))
def test_only_the_ids_of_a_response_change(document: dict[str, object], size: int) -> None:
    expected = json.dumps(signed(document, "id", "previous_response_id")).encode()
    assert rewritten(json.dumps(document).encode(), size, streamed=False) == expected


@given(DOCUMENTS, st.integers(1, 400), st.sampled_from(["\n", "\r\n", "\r"]), st.booleans())
def test_only_the_ids_of_a_response_change_in_a_stream(
    event: dict[str, object], size: int, newline: str, multiline: bool
) -> None:
    def stream(document: object) -> bytes:
        lines = json.dumps(document, indent=1 if multiline else None).split("\n")
        data = "".join(f"data:{line}{newline}" for line in lines)
        return f'\ufeff{data}{newline}: a "comment {{{newline}{data}{newline}'.encode()

    expected = dict(event)
    if "response" in event:
        expected["response"] = signed(event["response"], "id", "previous_response_id")
    assert rewritten(stream(event), size, streamed=True) == stream(signed(expected, "response_id"))


@pytest.mark.parametrize("size", [1, 70, 10_000])
@pytest.mark.parametrize("separators", [(",", ":"), (", ", ": ")])
def test_an_item_has_one_id_throughout_a_stream(size: int, separators: tuple[str, str]) -> None:
    def stream(item_id: str) -> list[bytes]:
        item = {"id": item_id, "content": [{"id": "msg_1", "text": '"item_id":"msg_1"'}]}
        events = [
            {"item": item},
            {"item_id": item_id, "delta": '"item_id":"msg_1"'},
            {"response": {"output": [item], "tools": [{"id": "msg_1"}]}},
        ]
        return [
            b"data: %b\n\n" % json.dumps(event, separators=separators).encode() for event in events
        ]

    sent, expected = stream("msg_1"), stream("signed-" + b"msg_1".hex())
    for before, after in zip([*sent, b"".join(sent)], [*expected, b"".join(expected)], strict=True):
        assert rewritten(before, size, streamed=True, paths=RESPONSE_AND_ITEM_IDS) == after
        assert rewritten(before, size, streamed=True) == before


@pytest.mark.parametrize(("own", "prefix"), [("rs_1", "rs_"), ("resp_1", "resp_"), ("1", "item_")])
def test_an_items_id_keeps_its_prefix(own: str, prefix: str) -> None:
    keys = ResponseKeys([OLD])
    text = keys.sign(OWNER, HOME, own, is_item=True)
    assert text.startswith(prefix)
    assert accepts(keys, text)


@pytest.mark.parametrize("body", [b'{"id": "cut', b'{"id": "\\x"}', b"<html>", b'{"id": ""}'])
def test_non_id_content_passes_unchanged(body: bytes) -> None:
    assert rewritten(body, 3, streamed=False) == body


def test_an_endless_id_is_not_buffered() -> None:
    body = b'{"id": "' + b"x" * (MAX_UPSTREAM_ID + 1)
    assert IdRewriter(lambda text, _: text.upper(), RESPONSE_IDS, streamed=False).feed(body) == body


@pytest.mark.parametrize(
    ("item", "is_reference"),
    [
        ({"type": "item_reference", "id": "msg_1", "content": "x"}, True),
        ({"id": "msg_1"}, True),
        ({"id": "msg_1", "type": None, "role": "user"}, True),
        ({"id": "rs_1", "type": "reasoning", "summary": [], "encrypted_content": None}, True),
        ({"id": "rs_1", "type": "reasoning", "summary": [], "encrypted_content": "x"}, False),
        ({"id": "rs_1", "type": "reasoning", "content": [], "encrypted_content": ""}, True),
        ({"id": "rs_1", "type": "reasoning", "content": [{}], "encrypted_content": ""}, False),
        ({"id": "ig_1", "type": "image_generation_call", "status": "completed"}, True),
        ({"id": "ig_1", "type": "image_generation_call", "result": "QUJD"}, False),
        ({"id": "msg_1", "type": "message", "content": []}, False),
        ({"id": "msg_1", "type": "message", "content": [{"id": "x"}]}, False),
        ({"id": "fc_1", "type": "function_call", "call_id": "c", "arguments": "{}"}, False),
        ({"role": "user", "content": "item_reference"}, False),
    ],
)
def test_references_to_stored_items_are_found(item: object, is_reference: bool) -> None:
    body = HeldBody(layout=RESPONSES)
    body.feed(json.dumps({"input": [{"role": "user", "content": "a"}, item]}).encode())
    body.finish()
    assert body.has_unsigned_reference is is_reference


def test_a_conversation_changes_models_only_within_the_app_that_stores_it() -> None:
    stable = Deployment("stable", "gpu", weight=0)
    large = Deployment("large", "gpu")
    far = Deployment("stable", "far")
    catalog = ModelCatalog({"qwen": (far, large, stable), "large": (far, large), "far": (far,)})
    assert deployment_of(catalog, "qwen", HOME) == stable
    assert deployment_of(catalog, "large", HOME) == large
    assert deployment_of(catalog, "unknown", HOME) is Reason.MODEL_NOT_FOUND
    removed = replace(HOME, deployment=tag_of("removed"))
    assert deployment_of(catalog, "qwen", removed) is Reason.NO_UPSTREAM
    with pytest.raises(BadCall, match="does not serve this model"):
        deployment_of(catalog, "far", HOME)
