"""The header files and the cache salt option of `smartgw host`."""

import json
import time
from pathlib import Path

import pytest

from smartgw.features.models.data.salts import with_salt
from smartgw_hosts.http.heads import parse_request
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.sidecar.app_connection import BOUNDS, SIDECAR_HEADERS
from smartgw_hosts.sidecar.provider import (
    RELOAD_SECONDS,
    HeaderFile,
    Provider,
    blank_out,
    parse_header_file,
)


@pytest.mark.parametrize("is_sent", [True, False])
def test_the_cache_salt_is_omitted_where_it_would_be_rejected(is_sent: bool) -> None:
    """The salt is removed no matter where the body is split."""
    parts, line = with_salt([b" ", b' {"model": "m"}'], "secret")
    body = b"".join(parts)
    request = parse_request(b"POST / HTTP/1.1\r\nHost: a\r\n" + line, SIDECAR_HEADERS, BOUNDS)
    salt = Provider(parse_address("https://a:1"), cache_salt=is_sent).omitted_salt(request)
    expected = {"model": "m"} | ({"cache_salt": "secret"} if is_sent else {})
    for cut in range(len(body)):
        sent = blank_out(body[:cut], 0, salt) + blank_out(body[cut:], cut, salt)
        assert len(sent) == len(body)
        assert json.loads(sent) == expected


def test_invalid_key_file_keeps_the_previous_key(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The error is logged once, without the value.

    A local app receives all other headers.
    """
    key = tmp_path / "key"
    key.write_text("first")
    local_app = Provider(parse_address("http://127.0.0.1:1"), [HeaderFile(b"X-Api-Key", key)])
    key.write_text("secret\r\nX-Other: 1")
    head = b"GET / HTTP/1.1\r\nHost: a\r\nCookie: a=b\r\n%b\r\n\r\n"
    for iteration in (1, 2):
        now = time.monotonic() + iteration * RELOAD_SECONDS
        assert (
            local_app.rewrite_request(head % b"x_api_key: own", now) == head % b"X-Api-Key: first"
        )
    assert len(caplog.records) == 1
    assert "secret" not in caplog.text
    key.write_text("second")
    assert local_app.file_headers(now + RELOAD_SECONDS) == [b"X-Api-Key: second"]


@pytest.mark.parametrize("text", ["secret", "Host=secret", "a b=secret", "Authorization=secret"])
def test_invalid_option_is_not_echoed(text: str) -> None:
    """An invalid option's value is not echoed, because it might be the key."""
    with pytest.raises(ValueError, match="file") as refused:
        HeaderFile(*parse_header_file(text))
    assert "secret" not in str(refused.value)
