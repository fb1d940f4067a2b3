"""Builds the requests for hosted providers, and keeps their accounts private."""

import logging
import re
from http import HTTPStatus
from typing import Final, cast

from smartgw.base.encryption import Encryptor, reveal
from smartgw.base.header_names import LINE_NAMES
from smartgw.base.secrets import Secret
from smartgw.features.models.data.key_mask import KeyMask
from smartgw.proxy.plugins.headers import HeaderChanges, change_request
from smartgw.routing.app_config import StickyBy
from smartgw.routing.credentials import masked
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import remove_lines, with_lines
from smartgw.transport.upstream.host_pool import HostPool
from smartgw_hosts.http.heads import RequestHead, ResponseHead
from smartgw_hosts.http.syntax import LINE_BYTES
from smartgw_hosts.protocol.addresses import has_api_version

_MIN_UNIQUE_KEY_BYTES: Final = 12
"""A shorter key, such as "ollama", may be an ordinary word, so it is masked only in errors."""
_ACCEPT_ENCODING: Final = frozenset((b"accept-encoding",))
_ACCOUNT_REQUEST_HEADERS: Final = frozenset(
    (
        b"openai-organization",
        b"openai-project",
        b"anthropic-organization-id",
        b"anthropic-user-profile-id",
        b"anthropic-workspace-id",
        b"groq-organization",
        b"x-goog-user-project",
        b"x-goog-quota-user",
        b"x-hf-bill-to",
    )
)
"""Headers that would let a caller choose which of the operator's accounts is billed."""

_ACCOUNT_RESPONSE_HEADER: Final = re.compile(
    # Providers keep adding headers, so most are recognized by a word in the name.
    rb"(?:^|-)(?:organi[sz]ation|org|project|workspace|account|subscription|billing|credits?"
    rb"|balance|spend|budget|quota|rate-?limit|call-limit)(?:-|$)"
    rb"|^(?:anthropic-(?:priority|fast)-|x-litellm-|llm-provider-|x-ms-|azureml-|apim-|msh-)"
    # Browsers would apply these to the gateway's hostname.
    rb"|^(?:set-cookie2?|alt-svc|nel|report-to|reporting-endpoints)$"
)
_PROVIDER_HEADERS: Final = _ACCOUNT_REQUEST_HEADERS | {
    b"accept",
    b"accept-encoding",
    b"anthropic-beta",
    b"anthropic-version",
    b"content-type",
    b"openai-beta",
    b"user-agent",
}
"""The only headers that reach a provider, because any other header could hold a credential.

By then, an account header can only have come from a plugin.
"""

_log = logging.getLogger(__name__)


def key_line(encryptor: Encryptor | None, secret: Secret, header: str | None) -> bytes | None:
    """Return the header line with a provider's key, or None if the secret is unusable."""
    try:
        key = reveal(encryptor, (secret,), secret.name).encode()
        if key.translate(None, LINE_BYTES):
            raise LookupError(f"secret {secret.name} is not a valid header value")
    except LookupError as error:
        _log.error("cannot call a model provider: %s", error)
        return None
    if header is None:
        return b"Authorization: Bearer " + key.removeprefix(b"Bearer ")
    return b"%b: %b" % (header.encode(), key)


def provider_hostname(exchange: Exchange) -> str:
    """Return the hostname of the provider that a call is being sent to."""
    url = cast("HostPool", exchange.pool).url
    assert url is not None
    return url.host


def provider_request(exchange: Exchange, request: RequestHead, size: int) -> RequestHead:
    """Return the head of a call to its deployment's provider, for a body of `size` bytes."""
    pool = cast("HostPool", exchange.pool)
    url = pool.url
    assert url is not None
    assert exchange.deployed is not None
    assert exchange.target is not None
    target = masked(request.target)
    base = url.path
    if target.startswith(b"/api/"):
        base = base.removesuffix("/v1")  # Ollama's own API has no version
    elif target.startswith(b"/v1/") and has_api_version(base):
        target = target.removeprefix(b"/v1")
    authority = url.authority.encode()
    lines = [b"Host: " + authority, *exchange.deployed.lines]
    lines += [line for line in request.lines if LINE_NAMES[line] in _PROVIDER_HEADERS]
    if size or request.method == b"POST":
        lines.append(b"Content-Length: %d" % size)
    if exchange.target.config.networks is not None:
        lines.append(pool.pools.dialer.tenant_via)
    head = request.copy(request.method, base.encode() + target, authority, lines)
    head.length = size  # without chunks, the caller's trailers are not sent
    return head


def mask_key(exchange: Exchange, head: ResponseHead) -> KeyMask | None:
    """Mask a provider's key in a response head, and return the mask for its body, if any."""
    deployed = exchange.deployed
    if deployed is None or deployed.provider is None or not deployed.lines:
        return None
    key = deployed.lines[0].partition(b":")[2].strip().rpartition(b" ")[2]
    mask = KeyMask(key)
    if len(key) < _MIN_UNIQUE_KEY_BYTES:
        return mask if head.status >= HTTPStatus.BAD_REQUEST else None
    head.lines = [mask.apply(line) for line in head.lines]
    return mask


def remove_caller_account(exchange: Exchange) -> None:
    """Remove the client's account headers from a request, keeping those set by plugins."""
    names = _ACCOUNT_REQUEST_HEADERS.intersection(
        [LINE_NAMES[line] for line in exchange.request.lines]
    )
    if names and exchange.routed is not None:
        guarded = exchange.routed.guarded
        names = frozenset(name for name in names if not any(name in group for group in guarded))
    if names:
        _apply_changes(exchange, HeaderChanges(names, [], []))


def request_uncompressed(exchange: Exchange) -> None:
    """Request an uncompressed response, so that the gateway can parse it."""
    _apply_changes(exchange, HeaderChanges(_ACCEPT_ENCODING, [], [b"Accept-Encoding: identity"]))


def remove_provider_account(exchange: Exchange, head: ResponseHead) -> None:
    """Remove cookies and account headers from a response, before plugins add their own."""
    sticky = None if exchange.target is None else exchange.target.config.sticky
    sticky_cookie = sticky.name if sticky is not None and sticky.by is StickyBy.COOKIE else b""
    private = [
        index
        for index, line in enumerate(head.lines)
        if _ACCOUNT_RESPONSE_HEADER.search(LINE_NAMES[line])
        and not _sets_cookie(line, sticky_cookie)
    ]
    remove_lines(head, private)


def _sets_cookie(line: bytes, cookie: bytes) -> bool:
    """Return whether a header line sets the cookie with this name."""
    if not cookie or LINE_NAMES[line] != b"set-cookie":
        return False
    return line.partition(b":")[2].partition(b"=")[0].strip() == cookie


def _apply_changes(exchange: Exchange, changes: HeaderChanges) -> None:
    if exchange.routed is None:
        exchange.request = with_lines(exchange.request, changes.apply(exchange.request.lines))
    else:
        change_request(exchange, exchange.routed, changes)
