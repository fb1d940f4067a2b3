"""Which of the visitors' requests a deploy may copy to the new version."""

import pytest

from smartgw_hosts.deploy.comparison import may_repeat
from smartgw_hosts.http.heads import parse_request
from smartgw_hosts.sidecar.app_connection import BOUNDS, SIDECAR_HEADERS


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("GET /cart?page=2", True),
        ("HEAD /", True),
        ("DELETE /cart", False),
        ("GET /socket.io/?EIO=4&transport=polling&sid=abc", False),
        ("GET /live/?transport=polling&EIO=3", False),
    ],
)
def test_only_harmless_reads_are_repeated(line, expected):
    head = f"{line} HTTP/1.1\r\nHost: shop.example.com".encode()
    assert may_repeat(parse_request(head, SIDECAR_HEADERS, BOUNDS)) == expected
