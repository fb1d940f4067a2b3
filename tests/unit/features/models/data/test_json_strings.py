"""Compiled and interpreted gateways measure a string alike, and as Python's decoder does."""

import itertools
import json

import pytest

from smartgw.features.models.data.json_strings import (
    measure_by_decoding,
    measure_by_loop,
    unescape,
)

VALID = [
    *(character.encode() for character in "a u/\x7fé網😀"),
    *(rb"\" \\ \/ \b \f \n \r \t".split()),
    *(rb"\u0000 \u007f \u0080 \u07FF \u0800 \ud7ff \uE000 \uffff".split()),
    *(rb"\ud800\udc00 \uDBFF\uDFFF".split()),
]
ENDINGS = [
    *(b"", b'"', b'", "a"', b"\n", b"\x00", b"\x1f"),
    *(rb"\ \u \u00e \ud83d \ud83d\ \ud83d\ude0".split()),
    *(rb"\x41 \U0041 \u00g1 \u+041 \u0_41 \' \0".split()),
    *(rb"\udc00 \udfff\udc00 \ud800abcdef \ud800\ud800 \ud800\ue000 \ud800\Udc00".split()),
]


@pytest.mark.parametrize("measure", [measure_by_loop, measure_by_decoding])
def test_content_ends_before_anything_that_is_not_a_valid_character(measure):
    for first, second in itertools.product([b"", *VALID], repeat=2):
        content = first + second
        text = json.loads(b'"%b"' % content).encode()
        assert unescape(content) == text
        for ending in ENDINGS:
            data = b'{"' + content + ending
            assert measure(data, 2) == (2 + len(content), len(text)), data
