"""Unsupported syntax is rejected with its line, but stored rules keep loading."""

import json
from pathlib import Path
from typing import Any

import pytest

from smartgw.base.source_lines import SourceLines
from smartgw.cli import main
from smartgw.features.apps.route_analysis import route_warnings
from smartgw.proxy.app_rules import read, with_compiled_rules
from smartgw.routing.app_config import DEFAULT_CONFIG
from smartgw.routing.rules.document import RulesRefused
from smartgw.routing.rules.table import RouteTable
from smartgw.routing.table import AppUpdate


def plugin(name: str, **settings: object) -> dict[str, Any]:
    return {"plugins": [{name: settings}]}


def match(**criteria: object) -> dict[str, Any]:
    return {"routes": [{"name": "a", "match": [criteria]}]}


FOREIGN_VALUES = (
    *("{remote_host}", "{http.request.uri}", "{client", "{ client }", "{{ .IP }}", "${client}"),
    *("$remote_addr", "%[src]", "%{REMOTE_ADDR}s", "%DOWNSTREAM_REMOTE_ADDRESS%", "%REQ(x-a)%"),
)
FOREIGN_NAMES = ("*", "X-*-Id", "*-Id", "X-.*", "^X-", "-Server", "A|B")
ONCE_ACCEPTED = [
    *(plugin("headers", request={"set": {"X": value}}) for value in FOREIGN_VALUES),
    *(plugin("headers", response={"remove": [name]}) for name in FOREIGN_NAMES),
    *(plugin("forward_auth", url="http://a", copy_headers=[name]) for name in FOREIGN_NAMES),
    plugin("headers", request={"set": {"X-*": "1"}}),
    plugin("headers", request={"set": {"X": "{path}" * 33}}),
    plugin("rewrite", to="/new/$1"),
    plugin("respond", body="You are {client}"),
    *(match(headers={"X": value}) for value in ("a\nb", " a", "a\0", "^a$", ".*a", "{client}")),
    match(headers={"X-*": "1"}),
    match(headers={"X-A": "1", "X_A": None}),
    match(cookies={"a": "1; b=2"}),
]
ALLOW_ORIGIN = "Access-Control-Allow-Origin"
NEVER_ACCEPTED = [
    plugin("headers", response={"set": {ALLOW_ORIGIN: "https://a.example"}}),
    plugin("headers", response={"add": {ALLOW_ORIGIN: "*"}}),
    plugin(
        "headers", response={"set": {ALLOW_ORIGIN: "*", "Access-Control-Allow-Credentials": "true"}}
    ),
    plugin("headers", response={"status": ["200-299"], "set": {"X": "1"}}),
    plugin("headers", response={"status": [200]}),
    plugin("headers", request={"status": [200], "set": {"X": "1"}}),
    plugin("headers", request={"remove": ["X-Smartgw-*"]}),
    plugin("basic_auth", users={"a": "$2b$15$" + "." * 53}),
    plugin("basic_auth", users={"a": "$2b$10$" + "z" * 53}),
    *(match(clients=[text]) for text in ("lan", "10.0.0.1/8", "::ffff:10.0.0.0/104")),
]


@pytest.mark.parametrize("rules", ONCE_ACCEPTED + NEVER_ACCEPTED, ids=json.dumps)
def test_rejected_at_write_time(rules: dict[str, Any]) -> None:
    with pytest.raises(RulesRefused):
        read(rules)
    update = AppUpdate("app", None, (), DEFAULT_CONFIG, rules=json.dumps(rules).encode())
    stored = with_compiled_rules(update).config.rules
    assert stored is not None
    assert stored.readable == (rules in ONCE_ACCEPTED)


@pytest.mark.parametrize(
    "value", ['{"group": "a", "endpoints": [{"url": "/r"}]}', "{}", "pa$word", "%C3%A9%EF%BF", "$5"]
)
def test_ordinary_values_need_no_escaping(value: str) -> None:
    assert read(plugin("headers", response={"set": {"X": value}})).plugins


def test_advice_for_a_redirect_that_drops_the_query() -> None:
    for to, count in (("/new{rest}", 1), ("/new{rest}{query}", 0), ("/new", 0)):
        assert len([*route_warnings(RouteTable("a", read(plugin("redirect", to=to))))]) == count


TOML = '''\
# [[routes]]
[[routes]]
name = "a"
plugins = [{ respond = { body = """
[[routes]] "x" = 1
""" } }]

[[routes]]
name = "b"
match = [
  { prefix = "/b" }, # ]
  { headers = { "X.A" = "a\\nb" } },
]

[[routes.plugins]]
[routes.plugins.headers.request]
set.'X-Real-IP' = "$remote_addr"
'''


def test_each_error_names_its_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "rules.toml"
    file.write_text(TOML)
    assert main.main(["apps", "rules", "test", "shop", str(file)]) == 1
    first, second = capsys.readouterr().err.splitlines()
    assert f"{file}:12: /routes/1/match/1/headers/X.A: can never match" in first
    assert f"{file}:17: /routes/1/plugins/0/headers/request/set/X-Real-IP: " in second


def test_lines_in_json() -> None:
    source = SourceLines(json.dumps({"a": [1.5, {"b/c": "]"}], "d": None}, indent=1))
    pointers = ("/a/0", "/a/1/b~1c", "/a/1/missing", "/d", "/missing", "")
    assert [source.line_of(pointer) for pointer in pointers] == [3, 5, 4, 8, None, None]
