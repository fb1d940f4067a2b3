"""Explains to a client why its call was refused."""

from smartgw.base.errors import Reason
from smartgw.base.wording import pluralize, summarize_names
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.call import MeteredCall, call_of
from smartgw.features.models.data.operations import (
    EventStyle,
)
from smartgw.routing.access_config import (
    MAX_TEXT,
    TokenWeights,
)
from smartgw.transport.exchange import Exchange


def invalid_body(exchange: Exchange, error: BadCall) -> Reason:
    """Record the details of an invalid body for the error response."""
    call_of(exchange).pointer = error.pointer
    exchange.detail = str(error)
    return Reason.INVALID_REQUEST_BODY


def forbidden_model(exchange: Exchange, model: str) -> Reason:
    assert exchange.consumer is not None
    allowed = summarize_names(map(repr, exchange.consumer.models))
    exchange.detail = f"the API key may use {allowed}, but not '{model[:MAX_TEXT]}'"
    return Reason.NOT_ALLOWED


def describe_amount(call: MeteredCall, units: int) -> str:
    """Format a call's reservation, as tokens if each token costs one unit."""
    llm = call.llm
    in_tokens = call.format is not None and llm is not None and llm.weights == TokenWeights()
    return pluralize(units, "token" if in_tokens else "unit")


def over_budget_detail(call: MeteredCall, limit: int) -> str:
    """Describe a call that needs more than `limit` units, which is the size of a full budget.

    Clients shorten a conversation only if they find their API's wording for a context overflow.
    Some also parse its numbers, which must be tokens and have no separators.
    """
    text = (
        f"the request needs up to {describe_amount(call, call.units)}, but the limit is {limit:,}"
    )
    planned = call.plan
    if planned is None or call.format is None:
        return text
    tokens = planned.prompt + (planned.cap or 0) * planned.answers
    max_tokens = tokens * limit // call.units
    if call.format.style is EventStyle.MESSAGES:
        text += f", so the prompt is too long: {tokens} tokens > {max_tokens} maximum"
    else:
        text += f", so this model's maximum context length is {max_tokens} tokens"
    if planned.cap is not None:
        text += f"; shorten the prompt (estimated at {planned.prompt:,} tokens)"
        if planned.cap > 1:
            text += f" or lower the output limit ({planned.cap:,} tokens)"
    return text
