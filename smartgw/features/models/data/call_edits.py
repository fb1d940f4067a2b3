"""Edits the heads and bodies of calls, and of the error responses that the gateway holds."""

from functools import partial
from typing import Final

from smartgw.base.header_names import LINE_NAMES
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.call import MeteredCall
from smartgw.features.models.data.cap_refusal import (
    HeldRefusal,
    plan_for_provider,
)
from smartgw.features.models.data.decompression import CODINGS, max_content_bytes
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.operations import (
    takes_model,
)
from smartgw.features.models.data.plan import CallPlan
from smartgw.features.models.data.providers import (
    provider_hostname,
    provider_request,
)
from smartgw.features.models.data.requested_model import with_model
from smartgw.features.models.data.salts import (
    remove_client_salts,
    salted_media_id,
    with_salt,
)
from smartgw.features.models.data.stored_responses import (
    owner_of,
)
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import remove_lines, with_lines
from smartgw_hosts.http.heads import CHUNKED, RequestHead, ResponseHead

_BODY_HEADERS: Final = frozenset((b"content-type", b"content-encoding"))


def request_for_host(
    exchange: Exchange, call: MeteredCall, request: RequestHead, pending: list[bytes] | None
) -> tuple[RequestHead, list[bytes] | None]:
    """Return the head and the body of a call's current attempt."""
    stored = call.stored
    to_provider = exchange.deployed is not None and exchange.deployed.provider is not None
    if call.body is None and stored is None and not to_provider:
        return request, pending
    lines = list(request.lines)
    if call.plan is not None or stored is not None or to_provider:
        # The gateway has to find the usage, the ids and the provider's key in the response.
        lines = [line for line in lines if _header_name(line) != b"accept-encoding"]
        lines.append(b"Accept-Encoding: identity")
    target = request.target if stored is None else stored.upstream_target(request.target)
    head = request.copy(request.method, target, request.authority, lines)
    if call.body is not None and call.body.size:
        # If the host parsed the body as a URL-encoded form or as UTF-7, a JSON string could
        # smuggle in any field.
        lines = [line for line in lines if LINE_NAMES[line] not in _BODY_HEADERS]
        lines.append(b"Content-Type: " + call.body.effective_content_type)
        planned = call.plan
        if planned is not None and to_provider:
            planned = plan_for_provider(planned, provider_hostname(exchange))
        pending = _body_for_host(call, planned, call.body, request.target)
        if call.cache_salt and not to_provider:  # providers reject unknown fields
            pending, salt_line = with_salt(pending, call.cache_salt)
            lines.append(salt_line)
        size = sum(map(len, pending))
        head.lines = with_content_length(lines, size)
        if head.length != CHUNKED:
            head.length = size
    if to_provider:
        head = provider_request(exchange, head, sum(map(len, pending or ())))
    return head, pending


def _body_for_host(
    call: MeteredCall, planned: CallPlan | None, body: HeldBody, target: bytes
) -> list[bytes]:
    changes: dict[str, object] = {}
    without = ""
    if planned is not None:
        changes.update(planned.changes)
        without = planned.moved_from
        if call.format is not None and call.format.name == "api/chat" and planned.cap is not None:
            # Some versions of llama.cpp serve this path as an OpenAI call, and ignore `options`.
            changes["max_tokens"] = planned.cap
    elif call.renamed is not None:
        continues = call.stored is not None and call.stored.home is not None
        return with_model(body, call.renamed, add=continues or takes_model(target))
    return body.with_fields(changes, without=without)


def isolate_caches(exchange: Exchange, call: MeteredCall, body: HeldBody) -> None:
    """Stop a call to a catalog from naming another caller's cache entries. Raises BadCall."""
    deployed = exchange.deployed
    assert deployed is not None
    if call.format is not None:
        remove_client_salts(body)
    # Fixed-price calls need this too, because tokenizing a message also caches its media.
    body.replace_media_ids(partial(salted_media_id, deployed.media_salt, owner_of(exchange)))


def head_for_body(request: RequestHead, body: HeldBody) -> RequestHead:
    """Return a head that describes the buffered body instead of the one that the client sent."""
    lines = [line for line in request.lines if LINE_NAMES[line] != b"content-encoding"]
    head = with_lines(request, with_content_length(lines, body.size))
    if head.length != CHUNKED:
        head.length = body.size
    return head


def may_hide_key(exchange: Exchange, head: ResponseHead) -> bool:
    """Return whether a provider has compressed an error, where its key cannot be masked."""
    deployed = exchange.deployed
    if deployed is None or deployed.provider is None or not deployed.lines:
        return False
    is_relayed_error = head.status >= 400 and head.status not in (401, 403)
    return is_relayed_error and content_encoding(head) != b""


def decompress_refusal(refusal: HeldRefusal) -> bool:
    """Decompress a complete error response in place. Return False if it is invalid or too large."""
    head = refusal.head
    coding = CODINGS.get(content_encoding(head))
    if coding is None:
        return False
    body = b""
    try:
        for part in coding.decode([refusal.body]) if refusal.body else ():
            body += part
            if len(body) > max_content_bytes(0):
                return False
    except BadCall:
        return False
    refusal.body = body
    outdated = (b"content-encoding", b"content-length")
    remove_lines(head, [n for n, line in enumerate(head.lines) if LINE_NAMES[line] in outdated])
    head.length = len(body)
    head.lines.append(b"Content-Length: %d" % len(body))
    return True


def content_encoding(head: RequestHead | ResponseHead) -> bytes:
    """Return the Content-Encoding in lowercase, which is empty for an uncompressed body."""
    lines = [line for line in head.lines if LINE_NAMES[line] == b"content-encoding"]
    values = [line.partition(b":")[2].strip().lower() for line in lines]
    return b",".join([value for value in values if value != b"identity"])


def with_content_length(lines: list[bytes], size: int) -> list[bytes]:
    """Return header lines in which Content-Length, if present, is `size`."""
    length = b"Content-Length: %d" % size
    return [length if _header_name(line) == b"content-length" else line for line in lines]


def _header_name(line: bytes) -> bytes:
    return line.partition(b":")[0].lower()
