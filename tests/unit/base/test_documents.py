"""The estimates that bound the work on untrusted documents."""

import json
import tracemalloc

import pytest
from pydantic import BaseModel

from smartgw.base.documents import decoding_memory, load_toml
from smartgw.control.api.parsing import validated
from smartgw.control.api.responses import BadBody


def peak_of(work):
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "key",
    [
        "a." * 32,
        ("a." * 30 + '"\\"".') * 3,
        ("a." * 30 + "'='.") * 3,
        ("a." * 30 + '"#,".') * 3,
        ("a . " * 30 + '"\\\\".') * 3,
    ],
)
@pytest.mark.parametrize(
    "form", ["{}a=1", "[{}a]", "[[{}a]]", "x={{{}a=1}}", 'x="""\\"""""" # "\n{}a=1']
)
def test_a_long_toml_key_is_refused_however_it_is_written(key, form):
    with pytest.raises(ValueError, match="more than 32 parts"):
        load_toml(form.format(key))


def test_dots_in_values_and_comments_are_not_a_key():
    dots = "a." * 100
    text = f"# {dots}\na = '{dots}'\nb = '''\n{dots}'''\nc = [{'1.5, ' * 100}]\n{'k.' * 31}k = 1"
    assert load_toml(text)["b"] == dots


@pytest.mark.parametrize("item", ["[]", "{}", "[[[]]]", '{"a":{}}', '"ab"', "1.5", '{"%d":1}'])
def test_the_estimate_covers_decoding_json(item):
    data = ("[" + ",".join(item.replace("%d", str(n)) for n in range(2_000)) + "]").encode()
    assert peak_of(lambda: json.loads(data)) < decoding_memory(data, is_toml=False)


@pytest.mark.parametrize(
    "line", ["[t%d]", "[[t]]", "k%d=[]", "k%d=1", "k%d" + ".a" * 31 + "=1", "k%d={a={b=[]}}"]
)
def test_the_estimate_covers_decoding_toml(line):
    text = "\n".join(line.replace("%d", str(n)) for n in range(200))
    assert peak_of(lambda: load_toml(text)) < decoding_memory(text.encode(), is_toml=True)


class Lists(BaseModel):
    lists: dict[str, list[str]]


@pytest.mark.parametrize("lists", [{"a": [0] * 100_000}, {"a" * 30_000: [0] * 10_000}])
def test_a_body_whose_errors_could_fill_the_memory_is_not_validated(lists):
    with pytest.raises(BadBody, match="too many values"):
        validated(Lists, json.dumps({"lists": lists}).encode())


def test_only_the_first_errors_are_built():
    with pytest.raises(BadBody) as refused:
        validated(Lists, json.dumps({"lists": {"a": [0] * 5_000}}).encode())
    assert refused.value.faults[1] == ("/lists/a/1", "input should be a valid string")
    assert len(refused.value.faults) == 200
