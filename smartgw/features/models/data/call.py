"""Tracks the cost of one request until its response is complete."""

from typing import Final, cast

from smartgw.features.models.data.caller_budgets import CallerBudgets
from smartgw.features.models.data.cap_refusal import CapKey, HeldRefusal
from smartgw.features.models.data.fallback import Fallback
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.key_mask import KeyMask
from smartgw.features.models.data.model_list import ModelListFilter
from smartgw.features.models.data.operations import CallFormat
from smartgw.features.models.data.plan import CallPlan, with_reserved_cap
from smartgw.features.models.data.response_ids import StoredCall
from smartgw.features.models.data.usage import Settlement, UsageReader, settle
from smartgw.routing.access_config import (
    AppAccessConfig,
    BudgetGroup,
    LlmConfig,
    TokenWeights,
    UnitBudgets,
)
from smartgw.routing.consumer import Consumer
from smartgw.transport.exchange import CallCost, CallHandler, Exchange, PricedCall

_NO_WEIGHTS: Final = TokenWeights()
_NO_BUDGETS: Final = UnitBudgets()


class MeteredCall(PricedCall):
    """The metering state of one request to a metered app.

    Attributes:
        access: the app's access config.
        llm: the settings that apply to the call, which its deployment may override.
        fallback: None unless the app serves models.
        format: None if the price is fixed.
        budget: the budget limits that apply to this caller.
        body: the buffered body of a model call, until its response starts.
        body_replaced: whether `body` no longer matches the length and encoding in the request head.
        announced_bytes: the length of the buffered body as the client sent it, or 0 if unknown.
        buffered_bytes: the call's share of the memory limit for buffered bodies.
        plan: the reservation and the changes to the request body.
        renamed: the model name sent to the host in a fixed-price call, or None.
        refits: how often the gateway's cap was lowered to fit the remaining budget.
        corrections: how often the call was resent because a host rejected that cap.
        cap_key: identifies the server limits that apply to that cap, or None without such a cap.
        refusal: a host's error response while it is buffered, or None.
        charge_started: whether charging of the budgets has started.
        charged: the budgets that were charged, or None.
        charged_at: the time of the charge, in microseconds on the meter's clock.
        denied: `min_units` if a daily or monthly budget could not cover them, or else 0.
        stored: the state of a call that may store a response or refer to one, or None.
        usage: extracts usage from the host's response.
        model_list: filters the host's model list or model details.
        key_mask: hides a provider's key if the response quotes it.
        cache_salt: the salt for the body, or empty.
        in_background: whether the server goes on working after the client has left.
        complete: whether the response has been received completely.
        settled: the final cost.
        model: the `model` field of the body as the client sent it, or empty.
    """

    __slots__ = (
        "announced_bytes",
        "body",
        "body_replaced",
        "budget",
        "buffered_bytes",
        "cache_salt",
        "cap_key",
        "charge_started",
        "charged",
        "charged_at",
        "complete",
        "corrections",
        "denied",
        "fallback",
        "format",
        "in_background",
        "key_mask",
        "llm",
        "model",
        "model_list",
        "plan",
        "refits",
        "refusal",
        "renamed",
        "settled",
        "stored",
        "terms",
        "usage",
    )

    def __init__(
        self,
        handler: CallHandler,
        terms: AppAccessConfig,
        operation: CallFormat | int,
        consumer: Consumer | None,
        group: BudgetGroup | None = None,
    ) -> None:
        super().__init__(
            handler,
            is_model=terms.llm is not None,
            format_name="" if isinstance(operation, int) else operation.name,
            units=operation if isinstance(operation, int) else 0,
        )
        self.terms = terms
        self.llm: LlmConfig | None = terms.llm
        self.fallback = None if terms.llm is None else Fallback()
        self.format = None if isinstance(operation, int) else operation
        overrides = None if consumer is None else consumer.budget
        self.budget = (terms.budget or _NO_BUDGETS).overridden_by(overrides, group)
        self.charge_started = self.complete = False
        self.body: HeldBody | None = None
        self.body_replaced = False
        self.in_background = False
        self.announced_bytes = self.buffered_bytes = 0
        self.plan: CallPlan | None = None
        self.renamed: str | None = None
        self.refits = 0
        self.corrections = 0
        self.cap_key: CapKey | None = None
        self.refusal: HeldRefusal | None = None
        self.charged: CallerBudgets | None = None
        self.charged_at = 0
        self.denied = 0
        self.stored: StoredCall | None = None
        self.usage: UsageReader | None = None
        self.model_list: ModelListFilter | None = None
        self.key_mask: KeyMask | None = None
        self.cache_salt = ""
        self.settled: Settlement | None = None
        self.model = ""

    @property
    def has_body(self) -> bool:
        return self.body is not None

    def cost(self, caller: str | None) -> CallCost:
        fallbacks = 0 if self.fallback is None else self.fallback.count
        if self.settled is None:
            return CallCost(caller, fallbacks=fallbacks, denied=self.denied)
        reserved = self.units if self.charge_started else None
        units, tokens = self.settled.units, self.settled.tokens
        if tokens is None:
            return CallCost(caller, reserved, units, fallbacks=fallbacks, denied=self.denied)
        return CallCost(
            caller,
            reserved,
            units,
            input=tokens.input,
            cached=tokens.cached,
            cache_write=tokens.cache_write,
            output=tokens.output,
            fallbacks=fallbacks,
        )

    @property
    def min_units(self) -> int:
        """The reservation with the lowest output cap that the gateway may set."""
        plan = self.plan
        if plan is None or self.llm is None or not plan.adds_cap:
            return self.units
        return with_reserved_cap(plan, plan.min_cap, self.llm.weights).reserved

    @property
    def max_units(self) -> int | None:
        """The maximum units that this call may reserve, or None if unlimited."""
        return self.units if self.refits else self.budget.smallest

    def feed_response(self, payload: bytes) -> bytes:
        """Process a chunk of the response, and return the bytes to forward to the client."""
        if self.complete:
            return payload
        if self.model_list is not None:
            self.model_list.feed(payload)
            return b""
        if self.usage is not None:
            payload = self.usage.feed(payload)
        if self.stored is not None and self.stored.rewriter is not None:
            payload = self.stored.rewriter.feed(payload)
        return payload if self.key_mask is None else self.key_mask.feed(payload)

    def finish_response(self) -> bytes:
        """Handle the end of the response, and return the remaining bytes to forward."""
        self.complete = True
        if self.model_list is not None:
            return self.model_list.finish()
        rest = b"" if self.usage is None else self.usage.finish()
        if self.stored is not None and self.stored.rewriter is not None:
            rest = self.stored.rewriter.feed(rest) + self.stored.rewriter.finish()
        return rest if self.key_mask is None else self.key_mask.finish(rest)

    def settle(self, status: int) -> int:
        """Compute the final cost, and return its difference from the reservation.

        `status` is the response status, or 0 if there was no response.
        """
        if not self.attempts or self.paid:
            self.settled = Settlement(0) if self.charge_started else None
            return -self.units
        llm = self.llm
        weights = _NO_WEIGHTS if llm is None else llm.weights
        plan = self.plan
        self.settled = settle(
            self.usage,
            weights,
            self.units,
            status,
            complete=self.complete,
            prompt=0 if plan is None else plan.prompt,
            prompts=1 if plan is None else plan.prompts,
            answers=1 if plan is None else plan.answers,
            backlogged=self.backlogged,
        )
        return self.settled.units - self.units


def call_of(exchange: Exchange) -> MeteredCall:
    """Return the exchange's metered call, which must exist."""
    return cast("MeteredCall", exchange.call)
