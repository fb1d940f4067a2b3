"""Credentials are removed from a request before it reaches a host."""

import pytest

from smartgw.proxy.auth.api_keys import format_api_key
from smartgw.routing.credentials import extract_credential, masked, without_keys

KEY = format_api_key("0" * 12, "x" * 32).encode()
PROTOCOLS = b"Sec-WebSocket-Protocol: "


@pytest.mark.parametrize(
    ("sent", "forwarded"),
    [
        (b"Cookie: login=a.b.c", []),
        (b"Cookie: theme=dark; login=a.b.c; login=d.e.f", [b"Cookie: theme=dark"]),
    ],
)
def test_the_first_login_cookie_counts_and_none_is_forwarded(
    sent: bytes, forwarded: list[bytes]
) -> None:
    found = extract_credential([sent, b"Accept: login=x"], {b"login"})
    assert (found.cookie, found.changed) == (b"a.b.c", True)
    assert found.lines == [*forwarded, b"Accept: login=x"]


def test_a_cookie_that_cannot_be_a_credential_is_not_passed_to_the_verifier() -> None:
    assert extract_credential([b"Cookie: login=\xff"], {b"login"}).cookie == b""


@pytest.mark.parametrize(
    ("offered", "credential"),
    [(b"smartgw." + KEY, KEY), (b"smartgw.a.b.c", b"a.b.c"), (KEY, None)],
    ids=["key", "token", "key without the prefix"],
)
def test_a_credential_in_a_subprotocol_is_not_forwarded(
    offered: bytes, credential: bytes | None
) -> None:
    found = extract_credential([PROTOCOLS + b"chat, " + offered])
    assert (found.credential, found.valid) == (credential, credential is not None)
    assert found.subprotocol
    assert found.lines == [PROTOCOLS + b"chat"]


def test_an_open_app_never_receives_a_key_as_a_subprotocol() -> None:
    assert without_keys([PROTOCOLS + b"chat, smartgw." + KEY]) == [PROTOCOLS + b"chat"]


def test_a_credential_cannot_hide_at_the_end_of_a_long_list() -> None:
    lines = [PROTOCOLS + b"a, " * 500 + KEY, b"Cookie: " + b"a=1; " * 500 + b"login=" + KEY]
    assert not any(KEY in line for line in extract_credential(lines, {b"login"}).lines)


def test_a_later_header_does_not_repair_a_malformed_credential() -> None:
    assert not extract_credential([b"Authorization: Basic abc", b"X-Api-Key: " + KEY]).valid


def test_a_key_in_the_target_is_masked_for_logs() -> None:
    assert masked(b"/?key=" + KEY) == b"/?key=sgw_000000000000_..."
