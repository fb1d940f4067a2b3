"""Model lists that a host should not send."""

import pytest

from smartgw.features.models.data.model_list import ModelListFilter


@pytest.mark.extended
def test_a_list_of_any_depth_gets_an_answer() -> None:
    for depth in range(0, 100_000, 2_000):
        listed = ModelListFilter(lambda document: document)
        listed.feed(b'{"data":%b0%b}' % (b"[" * depth, b"]" * depth))
        answer = listed.finish()
        assert answer.startswith(b"{")
