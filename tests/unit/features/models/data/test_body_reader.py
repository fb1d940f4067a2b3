"""What the reader reuses between objects and between calls does not change its results."""

import json

import pytest

from smartgw.features.models.data.body_reader import BadCall, BodyReader
from smartgw.features.models.data.layouts import CHAT, PLAIN, RESPONSES


def read(data, layout=CHAT, step=1_000):
    reader = BodyReader(layout, counts_letters=False)
    for start in range(0, len(data), step):
        reader.feed(data[start : start + step])
    reader.finish()
    return reader


def test_a_part_inherits_nothing_from_the_one_before_it():
    url = "data:image/png;base64," + "QUJD" * 1_000
    parts = [{"type": "image_url", "image_url": url, "uuid": "a"}, {"image_url": url}, {}, "b"]
    reader = read(json.dumps({"messages": [{"content": parts}]}).encode())
    assert reader.files == 2
    assert len(url) < reader.text < len(url) + 100  # without a type, the data counts as text
    assert [media_id.text for media_id in reader.media_ids] == [b"a"]


def test_an_item_with_content_does_not_hide_a_reference_after_it():
    items = [{"id": "a", "content": "b"}, {"id": "c"}]
    assert not read(json.dumps({"input": items[:1]}).encode(), RESPONSES).has_unsigned_reference
    assert read(json.dumps({"input": items}).encode(), RESPONSES).has_unsigned_reference


def test_a_name_is_checked_for_each_position_and_each_call():
    data = b'{"metadata": {"Model": 1}, "Model": 1}'
    for _ in range(2):
        assert list(read(data, PLAIN).spans) == ["metadata", "Model"]
        with pytest.raises(BadCall, match="must be spelled exactly"):
            read(data)


@pytest.mark.parametrize("step", [1, 5, 1_000])
@pytest.mark.parametrize(
    ("data", "error"),
    [
        (rb'{"model": "a", "\u006dodel": "b"}', "`model` appears twice"),
        (rb'{"messages": [{"a": 1}, {"a": 1, "b": {"a": 1}, "a": 2}]}', "`a` appears twice"),
        (rb'{"prompt": "a\ud83d and more text"}', "unpaired UTF-16 surrogate"),
        (rb'{"prompt": "a\ud83d"}', "unpaired UTF-16 surrogate"),
        (rb'{"prompt": "a\x41 and more text"}', "not valid JSON at byte 13"),
        (b'{"prompt": "a\nb"}', "not valid JSON at byte 13"),
        (b'{"prompt": "a\xc3"}', "not valid UTF-8"),
        (rb'{"prompt": "\x"}', "not valid JSON at byte 12"),
        (b"{}}", "not valid JSON at byte 2"),
        (b"{}]", "not valid JSON at byte 2"),
    ],
)
def test_an_invalid_body_is_refused_however_it_is_split(data, error, step):
    with pytest.raises(BadCall, match=error):
        read(data, step=step)
