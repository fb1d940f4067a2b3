"""Which resolver checks and orders use when one of them is broken or replaced."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import SimpleNamespace

import dns.asyncresolver
import dns.flags
import dns.message
import dns.name
import dns.rcode
import pytest

from smartgw.features.certificates.acme.preflight import PreflightChecks
from smartgw_dns import authority
from smartgw_dns.authority import NameServerClient
from smartgw_dns.zones.catalog import ZoneCatalog
from tests.support.dns.resolvers import QueryHandler, Resolver, respond_with_loopback

NAME = "shop.example.org"
Start = Callable[[QueryHandler], Resolver]


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setattr(authority, "QUERY_TIMEOUT", 1.0)
    with ExitStack() as cleanup:

        def start(handler: QueryHandler) -> Resolver:
            resolver = Resolver(handler)
            cleanup.callback(resolver.close)
            return resolver

        yield start


def client_of(*resolvers: Resolver) -> NameServerClient:
    return NameServerClient(ZoneCatalog, [each.address for each in resolvers], lambda _: None)


def failing(
    rcode: dns.rcode.Rcode, applies: Callable[[dns.message.Message], bool] = lambda _: True
) -> QueryHandler:
    def respond(query: dns.message.Message) -> dns.message.Message:
        if not applies(query):
            return respond_with_loopback(query)
        response = dns.message.make_response(query)
        response.set_rcode(rcode)
        return response

    return respond


def is_validated(query: dns.message.Message) -> bool:
    return not query.flags & dns.flags.CD


def is_for_the_domain(query: dns.message.Message) -> bool:
    return bool(query.question[0].name == dns.name.from_text(NAME))


BROKEN: dict[str, QueryHandler] = {
    "silent": lambda _: None,
    "refuses": failing(dns.rcode.REFUSED),
    "has no upstream": failing(dns.rcode.SERVFAIL),
    "does not recurse": failing(dns.rcode.NOERROR),
    "rejects every signature": failing(dns.rcode.SERVFAIL, is_validated),
}


@pytest.mark.parametrize("fault", BROKEN)
async def test_a_broken_resolver_is_skipped_and_not_asked_again(start: Start, fault: str) -> None:
    broken = start(BROKEN[fault])
    client = client_of(broken, start(respond_with_loopback))
    assert (await client.resolve(NAME, "A")).addresses == ("127.0.0.1",)
    broken.queries.clear()
    assert await client.addresses(NAME) == ("127.0.0.1",)
    assert not broken.queries


async def test_a_rejected_signature_is_not_taken_to_another_resolver(start: Start) -> None:
    bogus = failing(
        dns.rcode.SERVFAIL, lambda query: is_validated(query) and is_for_the_domain(query)
    )
    answer = await client_of(start(bogus), start(respond_with_loopback)).resolve(NAME, "A")
    assert (answer.rcode, answer.without_checks) == ("SERVFAIL", "NOERROR")


async def test_the_machines_resolver_can_change(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = client_of()
    for resolver in (start(respond_with_loopback), start(respond_with_loopback)):
        system = SimpleNamespace(nameservers=[resolver.address[0]], port=resolver.address[1])
        monkeypatch.setattr(dns.asyncresolver, "Resolver", lambda system=system: system)
        assert await client.addresses(NAME)
        assert resolver.queries


@pytest.mark.parametrize(
    ("handler", "blamed"),
    [
        (BROKEN["has no upstream"], ""),
        (failing(dns.rcode.SERVFAIL, is_for_the_domain), "resolver_failed"),
    ],
)
async def test_an_order_blames_the_domain_only_if_the_resolver_works(
    start: Start, handler: QueryHandler, blamed: str
) -> None:
    preflight = PreflightChecks(client_of(start(handler)), lambda _: None, lambda: 80)
    assert (await preflight.check_http(NAME, "token", "answer")).partition(":")[0] == blamed


async def test_one_domain_cannot_demote_a_resolver(start: Start) -> None:
    first = start(failing(dns.rcode.SERVFAIL, is_for_the_domain))
    client = client_of(first, start(respond_with_loopback))
    assert await client.addresses(NAME)
    await client.resolve("other.example.net", "A")
    assert "other.example.net. IN A" in first.queries
