"""Validation of plugin entries, and the location of errors."""

from typing import Any

import pytest

from smartgw.cli import main
from smartgw.proxy.plugins.registry import PLUGINS, read_plugin
from smartgw.proxy.plugins.scrypt import hash_password, verify_password
from smartgw.routing.rules.document import RulesRefused
from tests.support.cli.stdin import piped

HASH = hash_password(b"secret", bytes(16))
VALID_ENTRIES: list[dict[str, Any]] = [
    {"headers": {"response": {"add": {"Vary": "X-Plan"}}}},
    {"rewrite": {"to": "{rest}"}},
    {"redirect": {"to": "https://{host}:8443{path}", "status": 308}},
    {"respond": {"status": 204}},
    {"ip_filter": {"allow": ["10.0.0.0/8"], "deny": ["10.1.0.0/16", "::1"]}},
    {"rate_limit": {"requests": 1, "window": 1}},
    {"body_limit": {"max_bytes": 0}},
    {"timeout": {"seconds": 3_600}},
    {"basic_auth": {"users": {"anna": HASH}}},
    {"forward_auth": {"url": "https://[::1]:9/verify?rd=https://a.example/"}},
    {"compress": {}},
    {"https_redirect": {}},
    {"sign_in": {"emails": ["ann@example.com"], "groups": ["staff"], "exempt": ["/hooks"]}},
    {"require_caller": {"ids": ["k3v9x0q2m7ab"], "groups": ["staff"]}},
    {"error": {"503": "{}"}},
    {"python": {"file": "a.py", "settings": {"b": [1]}, "on_failure": "pass"}},
]
INVALID_ENTRIES: list[tuple[object, str]] = [
    ("compress", ""),
    ({}, ""),
    ({"compress": {}, "body_limit": {"max_bytes": 1}}, ""),
    ({"gzip": {}}, ""),
    ({"compress": {"level": 9}}, "/compress/level"),
    ({"compress": None}, "/compress"),
    *(
        (
            {"headers": {side: {"remove": ["Gone"], "replace": {name: {"from": old, "to": new}}}}},
            f"/headers/{side}/replace/{name}{field}",
        )
        for side, name, old, new, field in (
            ("request", "X_Forwarded_For", "1", "2", ""),
            ("request", "X-Smartgw-Client", "1", "2", ""),
            ("response", "Content-Length", "1", "2", ""),
            ("request", "Gone", "a", "b", ""),
            ("request", "X", "", "b", "/from"),
            ("request", "X", "^https", "b", "/from"),
            ("request", "X", "a", "b\r\nHost: c", "/to"),
            ("request", "X", "a", "{host}", "/to"),
            ("request", "X", "a", "secret:key", "/to"),
        )
    ),
    ({"headers": {"request": {"set": {"X A": "1"}}}}, "/headers/request/set/X A"),
    ({"headers": {"request": {"set": {"X": "a\r\nb"}}}}, "/headers/request/set/X"),
    ({"headers": {"request": {"set": {"HOST": "a"}}}}, "/headers/request/set/HOST"),
    ({"headers": {"request": {"remove": ["Content_Length"]}}}, "/headers/request/remove/0"),
    ({"headers": {"response": {"add": {"RateLimit": "a"}}}}, "/headers/response/add/RateLimit"),
    ({"rewrite": {"to": "https://a.example/"}}, "/rewrite/to"),
    ({"rewrite": {"to": "/a/../b"}}, "/rewrite/to"),
    ({"rewrite": {"to": "/{id"}}, "/rewrite/to"),
    ({"redirect": {"to": "https://a.example{id}"}}, "/redirect/to"),
    ({"redirect": {"to": "https://u@a.example/"}}, "/redirect/to"),
    ({"redirect": {"to": "javascript:alert(1)"}}, "/redirect/to"),
    ({"redirect": {"to": "/", "status": 304}}, "/redirect/status"),
    ({"respond": {"except": ["localhost"]}}, "/respond/except/0"),
    ({"ip_filter": {}}, "/ip_filter"),
    ({"ip_filter": {"allow": ["::1"], "deny": ["::1/128"]}}, "/ip_filter/deny/0"),
    ({"rate_limit": {"requests": 1}}, "/rate_limit/window"),
    ({"body_limit": {"max_bytes": True}}, "/body_limit/max_bytes"),
    ({"basic_auth": {"users": {}}}, "/basic_auth/users"),
    ({"basic_auth": {"users": {"anna": "hunter2"}}}, "/basic_auth/users/anna"),
    ({"basic_auth": {"users": {"a:b": HASH}}}, "/basic_auth/users/a:b"),
    ({"basic_auth": {"users": {"a": HASH}, "realm": 'a"'}}, "/basic_auth/realm"),
    ({"forward_auth": {"url": "http://u:p@a/"}}, "/forward_auth/url"),
    ({"forward_auth": {"url": "http://a:70000"}}, "/forward_auth/url"),
    (
        {"forward_auth": {"url": "http://a", "copy_headers": ["Host"]}},
        "/forward_auth/copy_headers/0",
    ),
    ({"sign_in": {"exempt": ["/hooks"]}}, "/sign_in"),
    ({"sign_in": {"emails": ["example.com"]}}, "/sign_in/emails/0"),
    ({"sign_in": {"domains": ["*.example.com"]}}, "/sign_in/domains/0"),
    ({"sign_in": {"groups": ["staff"], "exempt": ["/"]}}, "/sign_in/exempt/0"),
    ({"sign_in": {"groups": ["staff"], "exempt": ["/hooks/*"]}}, "/sign_in/exempt/0"),
    ({"require_caller": {}}, "/require_caller"),
    ({"require_caller": {"any": "yes"}}, "/require_caller/any"),
    ({"error": {"200": "a"}}, "/error/200"),
    ({"error": {"503": "<p>" + "{request_id}" * 11}}, "/error/503"),
    ({"python": {"file": "../a.py"}}, "/python/file"),
]


def test_valid_entries() -> None:
    """Every plugin in the catalog has a valid example."""
    assert {read_plugin(entry, "/p/0", frozenset()).name for entry in VALID_ENTRIES} == set(PLUGINS)


@pytest.mark.parametrize(("entry", "pointer"), INVALID_ENTRIES, ids=lambda value: str(value)[:60])
def test_error_has_a_json_pointer(entry: object, pointer: str) -> None:
    """Errors give their location and never include a password hash."""
    with pytest.raises(RulesRefused) as refused:
        read_plugin(entry, "/p/0", frozenset(("id",)))
    assert [error.pointer for error in refused.value.faults] == [f"/p/0{pointer}"]
    assert "hunter2" not in str(refused.value)


def test_hash_password_output_is_accepted(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`smartgw secrets hash-password` and the plugin agree."""
    monkeypatch.setattr("sys.stdin", piped("sésame\n"))
    assert main.main(["secrets", "hash-password"]) == 0
    hashed = capsys.readouterr().out.strip()
    assert verify_password("sésame".encode(), hashed)
    assert not verify_password(b"sesame", hashed)
