"""DNS queries over HTTP for sessions and services.

All callers get answers from the gateway's zones. Services can also resolve other names through the
configured resolvers.
"""

import asyncio
import base64
import binascii
from collections.abc import Callable, Iterable
from typing import Annotated, Any

from aiohttp import web
from pydantic import Field
from pydantic_core import to_json

from smartgw.control.api.models import Flag, Model
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.quotas import CLIENT, DnsQuota
from smartgw.control.api.responses import ApiError, BadBody, BodyErrors, bad_parameter
from smartgw.features.dns.service import Nameserver
from smartgw.proxy.auth.jwt import Role
from smartgw_dns.doh_json import answer_json, cache_seconds, message_json, wire_cache_seconds
from smartgw_dns.forwarder import Forwarder, Tenants, reply
from smartgw_dns.query import IN, read
from smartgw_dns.zones.catalog import META_TYPES
from smartgw_dns.zones.records import RecordRefused, absolute, read_name, read_question_type

MAX_BATCH_QUERIES = 10
Text = Annotated[str, Field(min_length=1, max_length=1_100)]
_NAME_TEXT = "A fully qualified domain name. The trailing dot is optional."
_TYPE_TEXT = "A record type such as `A`, `TXT` or `TYPE65280`, or its number."


class DnsQuestion(Model):
    """A DNS question."""

    name: Text = Field(description=_NAME_TEXT, examples=["shop.smart-app.example"])
    type: Annotated[str, Field(min_length=1, max_length=20)] = Field(
        default="A", description=_TYPE_TEXT
    )


class ResolveQuery(DnsQuestion):
    """A question in the query parameters."""

    do: Flag = Field(
        default=False,
        description="Accepted for compatibility with other DNS over HTTPS APIs, and ignored.",
    )
    cd: Flag = Field(
        default=False,
        description="Accepted for compatibility and ignored, because answers are not validated.",
    )
    ct: str = Field(default="", description="Ignored. The response is always JSON.")
    edns_client_subnet: str = Field(default="", description="Ignored.")
    random_padding: str = Field(default="", description="Ignored.")


class Batch(Model):
    """Several questions, charged and answered together."""

    queries: list[DnsQuestion] = Field(
        min_length=1,
        max_length=MAX_BATCH_QUERIES,
        examples=[[{"name": "shop.smart-app.example", "type": "A"}]],
    )


class DohQuestion(Model):
    """The question as the gateway parsed it."""

    name: str = Field(examples=["shop.smart-app.example."])
    type: int = Field(ge=0, le=65_535, examples=[1])


class DohRecord(Model):
    """One record of an answer."""

    name: str = Field(examples=["shop.smart-app.example."])
    type: int = Field(ge=0, le=65_535, examples=[1])
    TTL: int = Field(ge=0, examples=[300])
    data: str = Field(description="The rdata in presentation form.", examples=["192.0.2.10"])


class DohAnswer(Model):
    """An answer in the JSON format of Google's and Cloudflare's DNS over HTTPS."""

    Status: int = Field(ge=0, le=4_095, description="The response code.", examples=[0])
    AA: bool = Field(description="Whether the answer is authoritative.")
    TC: bool = Field(examples=[False])
    RD: bool
    RA: bool = Field(description="Whether recursion is available to this caller.", examples=[False])
    AD: bool = Field(examples=[False])
    CD: bool = Field(examples=[False])
    Question: list[DohQuestion]
    Answer: list[DohRecord] | None = Field(default=None)
    Authority: list[DohRecord] | None = Field(default=None)
    Additional: list[DohRecord] | None = Field(default=None)


class DohAnswers(Model):
    """An answer to each question, in the same order."""

    results: list[DohAnswer]


class WireQuery(Model):
    """A DNS message in the query parameters (RFC 8484 4.1)."""

    dns: Annotated[str, Field(min_length=1, max_length=87_384, pattern="^[A-Za-z0-9_-]+$")] = Field(
        description="The message in base64url, without padding.",
        examples=["AAABAAABAAAAAAAABHNob3AJc21hcnQtYXBwB2V4YW1wbGUAAAEAAQ"],
    )


WIRE = "application/dns-message"
_MAX_MESSAGE_BYTES = 65_535
_RA = 0x80
_UNAVAILABLE = ResponseSpec(
    503, "Zones or rate limit counters are unavailable. The query was not charged."
)
_TEXT = (
    "Signed-in sessions and services can query the zones that the gateway hosts. Queries for "
    "other names return REFUSED (`Status` 5), unless the caller is a service and the operator "
    "has configured resolvers."
)


class Resolve(Endpoints, tag="dns"):
    """DNS queries over HTTP."""

    def __init__(self, dns: Callable[[], Nameserver], metering: DnsQuota) -> None:
        self._dns = dns
        self._metering = metering

    @endpoint(
        "GET",
        "/api/v3/dns/resolve",
        ResponseSpec(200, "The DNS answer, regardless of its response code.", DohAnswer),
        _UNAVAILABLE,
        description=f"{_TEXT} Costs one query.",
        access=Access.SIGNED_IN,
        metered=True,
    )
    async def resolve(self, call: ApiRequest, query: ResolveQuery) -> Reply:
        """Resolve a DNS name."""
        qname, rdtype = _parse_question(query, parameters=True)
        dns, forwarder = await self._charge(call, 1)
        result = await _answer(dns, forwarder, _tenants(call), qname, rdtype)
        return Reply(to_json(result), headers=_cache_headers([cache_seconds(result)]))

    @endpoint(
        "POST",
        "/api/v3/dns/resolve/batch",
        ResponseSpec(200, "The answers, in the order of the questions.", DohAnswers),
        _UNAVAILABLE,
        description=(
            f"{_TEXT} Each question costs one query, and the batch is charged in full or rejected."
        ),
        access=Access.SIGNED_IN,
        metered=True,
        stateless=True,
    )
    async def resolve_batch(self, call: ApiRequest, body: Batch) -> Reply:
        """Resolve up to ten DNS names."""
        errors, questions = BodyErrors(), []
        for number, query in enumerate(body.queries):
            with errors:
                questions.append(_parse_question(query, pointer=f"/queries/{number}"))
        errors.raise_if_any()
        dns, forwarder = await self._charge(call, len(questions))
        answers = (_answer(dns, forwarder, _tenants(call), *question) for question in questions)
        # Only forwarded queries wait, and a task for each would cost as much as a local answer.
        results = await asyncio.gather(*answers) if forwarder else [await each for each in answers]
        headers = _cache_headers(map(cache_seconds, results))
        return Reply(to_json({"results": results}), headers=headers)

    @endpoint(
        "GET",
        "/dns-query",
        ResponseSpec(200, "The DNS response message."),
        _UNAVAILABLE,
        description=f"RFC 8484. {_TEXT} Costs one query.",
        access=Access.SIGNED_IN,
        media_type=WIRE,
        metered=True,
    )
    async def dns_query_get(self, call: ApiRequest, query: WireQuery) -> web.Response:
        """Answer a DNS message sent in the URL."""
        try:
            packet = base64.b64decode(query.dns + "=" * (-len(query.dns) % 4), "-_", validate=True)
        except binascii.Error:
            raise bad_parameter(
                "dns", "the dns parameter must be base64url without padding"
            ) from None
        return await self._answer_message(call, packet)

    @endpoint(
        "POST",
        "/dns-query",
        ResponseSpec(200, "The DNS response message."),
        _UNAVAILABLE,
        description=f"RFC 8484. {_TEXT} Costs one query.",
        access=Access.SIGNED_IN,
        media_type=WIRE,
        takes=(WIRE,),
        most=_MAX_MESSAGE_BYTES,
        metered=True,
        stateless=True,
    )
    async def dns_query_post(self, call: ApiRequest) -> web.Response:
        """Answer a DNS message sent in the request body."""
        return await self._answer_message(call, call.body)

    async def _answer_message(self, call: ApiRequest, packet: bytes) -> web.Response:
        query = read(packet)
        if query is None or len(packet) > _MAX_MESSAGE_BYTES:
            raise ApiError(400, "bad_query", "the request does not contain a valid DNS query")
        dns, forwarder = await self._charge(call, 1)
        response = None
        is_standard = not query.error and query.qname and query.qclass == IN
        if forwarder and is_standard and _is_forwardable(dns, query.qname, query.qtype):
            forwarded = await forwarder.resolve(
                dns.catalog, query.qname, query.qtype, _tenants(call)
            )
            response = reply(packet, forwarded)
        if response is None:
            response = dns.responder.answer(query, call.request[CLIENT])
            if forwarder:
                response = response[:3] + bytes((response[3] | _RA,)) + response[4:]
        headers = _cache_headers([wire_cache_seconds(response)])
        return web.Response(body=response, content_type=WIRE, headers=headers)

    async def _charge(self, call: ApiRequest, queries: int) -> tuple[Nameserver, Forwarder | None]:
        """Charge the caller, and return the DNS server and forwarder to use.

        The forwarder is None if the caller's queries cannot be forwarded.

        Raises:
            ApiError: Zones are still loading, or the caller is over its limit.
        """
        dns, caller = self._dns(), call.caller
        assert caller is not None, "the caller must be authenticated"
        if not dns.answering:
            message = "DNS zones are still loading; try again shortly"
            raise ApiError(503, "zones_unavailable", message, headers={"Retry-After": "1"})
        await self._metering.charge(call.request, caller, queries)
        dns.resolved[caller.role] += queries
        return dns, dns.forwarder if caller.role is Role.SERVICE else None


def _tenants(call: ApiRequest) -> Tenants:
    assert call.caller is not None, "the caller must be authenticated"
    return call.caller.permissions.tenants


async def _answer(
    dns: Nameserver, forwarder: Forwarder | None, tenants: Tenants, qname: bytes, rdtype: int
) -> dict[str, Any]:
    if forwarder is not None and _is_forwardable(dns, qname, rdtype):
        forwarded = await forwarder.resolve(dns.catalog, qname, rdtype, tenants)
        return message_json(qname, rdtype, forwarded)
    answer = dns.catalog.lookup_wire(qname, rdtype)
    return answer_json(qname, rdtype, answer, recursion=forwarder is not None)


def _is_forwardable(dns: Nameserver, qname: bytes, rdtype: int) -> bool:
    """Return whether a query may be forwarded. Queries for hosted zones never are."""
    return rdtype not in META_TYPES and dns.catalog.find(qname.lower(), rdtype) is None


def _parse_question(
    question: DnsQuestion, *, pointer: str = "", parameters: bool = False
) -> tuple[bytes, int]:
    """Parse a question's name and type. Raises an ApiError that identifies the invalid one."""
    try:
        return read_name(absolute(question.name)), read_question_type(question.type)
    except RecordRefused as error:
        if parameters:
            raise bad_parameter(error.field, str(error)) from None
        raise BadBody((f"{pointer}/{error.field}", str(error))) from None


def _cache_headers(seconds: Iterable[int | None]) -> dict[str, str]:
    """Return headers that allow private caching for the lowest of these TTLs (RFC 8484 5.1)."""
    ttls = list(seconds)
    cacheable = [ttl for ttl in ttls if ttl is not None]
    if len(cacheable) < len(ttls):
        return {"Cache-Control": "no-store"}
    return {"Cache-Control": f"private, max-age={min(cacheable)}", "Vary": "Authorization"}
