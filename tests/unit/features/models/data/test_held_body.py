"""The memory and the time that the body of a call may take while it is read."""

import json
import sys

from smartgw.features.models.data.held_body import HeldBody

WIDE_NAMES = {f"\N{GRINNING FACE}{number}{'a' * 4_000}": 1 for number in range(20)}


def parsed(document):
    body = HeldBody()
    body.feed(json.dumps(document, ensure_ascii=False).encode())
    body.finish()
    return body


def test_names_with_wide_characters_count_for_as_long_as_they_are_kept():
    body = parsed(WIDE_NAMES)
    assert body.memory >= body.size + sum(map(sys.getsizeof, body.names))
    nested = parsed({"metadata": WIDE_NAMES})
    assert nested.memory < nested.size + 1_000


def chunks_parsed_at_once(chunk):
    body = HeldBody()
    body.feed(b'{"text": "' + b"a" * 2_000_000 + b'", "items": [')
    while not body.is_parsed:
        body.parse_step()
    for count in range(100):
        body.feed(chunk)
        if not body.is_sparse:
            return count
        body.parse_step()
    return 100


def test_a_long_text_does_not_pay_for_a_burst_of_values():
    assert chunks_parsed_at_once(b"{}," * 300) < 10


def test_a_conversation_is_parsed_as_it_arrives():
    assert chunks_parsed_at_once(b'{"role": "user", "content": "%b"},' % (b"a" * 200) * 50) == 100
