"""Chooses the format of an error, for both built-in and custom error pages."""

from typing import TYPE_CHECKING

from smartgw.base import errors
from smartgw.transport import headers

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange


def prefers_html(exchange: "Exchange") -> bool:
    """Return whether the client asked for HTML, even if a plugin has changed its Accept header."""
    received = None if exchange.routed is None else exchange.routed.received
    return errors.wants_html(headers.first_value((received or exchange.request).lines, b"accept"))


def is_model_api(exchange: "Exchange") -> bool:
    """Return whether the client expects errors in the format of the OpenAI API."""
    access = None if exchange.vhost is None else exchange.vhost.policy.access
    return access is not None and access.llm is not None
