"""Tests for fetching a domain's verification file over real sockets."""

import gzip
from collections.abc import Callable
from functools import partial
from ipaddress import ip_network

import pytest
from aiohttp import web
from pytest_aiohttp import AiohttpServer

from smartgw.features.domains import prober
from smartgw.features.domains.proofs import (
    PROOF_PATH_PREFIX,
    PROVEN,
    ProofFailure,
    ProofFinding,
    file_content,
    proof_file,
)
from smartgw_hosts.protocol.addresses import check_public_ip

TOKEN = "k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4"
LOOPBACK = partial(check_public_ip, networks=[ip_network("127.0.0.0/8")])
Answer = Callable[[web.Request], web.StreamResponse]


class Site:
    """A loopback web server whose responses come from `answer`."""

    def __init__(self) -> None:
        self.answer: Answer = lambda request: web.Response(text=file_content(TOKEN, "shop"))
        self.requests: list[web.Request] = []
        self.port = 0

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.requests.append(request)
        return self.answer(request)

    async def fetch(
        self, *addresses: str, validate_address: Callable[[str], str | None] = LOOPBACK
    ) -> ProofFinding:
        """Fetch the file of a domain that resolves to `addresses` (by default, this site)."""

        async def resolve(name: str) -> tuple[str, ...]:
            assert name == "shop.example.com"
            return addresses or ("127.0.0.1",)

        expected_file = proof_file("shop.example.com", TOKEN, "shop")
        expected_file.url = f"http://shop.example.com:{self.port}{PROOF_PATH_PREFIX}{TOKEN}"
        return await prober.fetch(expected_file, resolve, validate_address)


@pytest.fixture
async def site(aiohttp_server: AiohttpServer) -> Site:
    web_site = Site()
    application = web.Application()
    application.router.add_get("/{path:.*}", web_site.handle)
    server = await aiohttp_server(application)
    assert server.port is not None
    web_site.port = server.port
    return web_site


async def test_the_file_proves_the_domain(site: Site) -> None:
    """The file is fetched without cookies or content encoding."""
    assert await site.fetch() == PROVEN
    (request,) = site.requests
    assert request.path == f"{PROOF_PATH_PREFIX}{TOKEN}"
    assert request.headers["Accept-Encoding"] == "identity"
    assert "Cookie" not in request.headers


@pytest.mark.parametrize(
    "address",
    ["127.0.0.1", "10.0.0.5", "169.254.169.254", "100.100.100.200", "::1", "::ffff:127.0.0.1"],
)
async def test_a_private_address_is_never_dialed(site: Site, address: str) -> None:
    """The address is validated at dial time, whatever the name resolved to earlier."""
    finding = await site.fetch(address, validate_address=check_public_ip)
    assert (finding.reason, finding.seen) == (ProofFailure.ADDRESS_REFUSED, address)
    assert site.requests == []


@pytest.mark.parametrize(
    "location",
    [
        *("http://169.254.169.254/", "http://127.0.0.1/", "ftp://shop.example.com/"),
        *("https://shop.example.com:8443/", "http://other.example.com/"),
    ],
)
async def test_cross_origin_redirects_are_not_followed(site: Site, location: str) -> None:
    """A redirect may not change the host, port or protocol."""
    site.answer = lambda request: web.Response(status=302, headers={"Location": location})
    finding = await site.fetch()
    assert (finding.reason, finding.seen) == (ProofFailure.HTTP_ANSWER, f"redirect to {location}")
    assert len(site.requests) == 1


async def test_each_dial_is_validated_separately(site: Site) -> None:
    """A name that resolves to a private address after a redirect is not dialed."""
    site.answer = lambda request: web.Response(
        status=302, headers={"Location": "http://shop.example.com/"}
    )
    answers = iter((("127.0.0.1",), ("10.0.0.5",)))

    async def resolve(name: str) -> tuple[str, ...]:
        return next(answers)

    expected_file = proof_file("shop.example.com", TOKEN, "shop")
    expected_file.url = f"http://shop.example.com:{site.port}{PROOF_PATH_PREFIX}{TOKEN}"
    finding = await prober.fetch(expected_file, resolve, LOOPBACK)
    assert (finding.reason, finding.seen) == (ProofFailure.ADDRESS_REFUSED, "10.0.0.5")


async def test_a_large_or_compressed_response_is_not_a_proof(site: Site) -> None:
    """A response that is compressed or larger than 1 KiB is not accepted as proof."""
    site.answer = lambda request: web.Response(body=b"x" * 10_000_000)
    assert (await site.fetch()).reason is ProofFailure.HTTP_ANSWER
    compressed = gzip.compress(file_content(TOKEN, "shop").encode())
    site.answer = lambda request: web.Response(
        body=compressed, headers={"Content-Encoding": "gzip"}
    )
    assert (await site.fetch()).reason is ProofFailure.HTTP_ANSWER


async def test_a_page_that_echoes_the_path_is_not_a_proof(site: Site) -> None:
    """The entire body must match the expected content, which depends on the app ID."""
    site.answer = lambda request: web.Response(text=f"not found: {request.path}")
    assert (await site.fetch()).reason is ProofFailure.HTTP_ANSWER


async def test_an_unreachable_site_is_reported(site: Site) -> None:
    """A server that is down and a name without addresses have different reasons."""
    site.answer = lambda request: web.Response(status=503)
    assert (await site.fetch()).reason is ProofFailure.HTTP_UNREACHABLE

    async def resolve_to_nothing(name: str) -> tuple[str, ...]:
        return ()

    expected_file = proof_file("shop.example.com", TOKEN, "shop")
    finding = await prober.fetch(expected_file, resolve_to_nothing, LOOPBACK)
    assert (finding.reason, finding.seen) == (
        ProofFailure.HTTP_UNREACHABLE,
        "the name has no address",
    )
