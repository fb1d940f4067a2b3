"""Determines the model, cost and timing of a finished model call."""

import re
from typing import Final

from smartgw.base.errors import Reason
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.call import MeteredCall
from smartgw.features.models.data.fallback import UNSERVED
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.plan import TYPICAL_OUTPUT
from smartgw.features.models.data.token_counts import TokenCounts
from smartgw.features.models.data.usage import REFUSED
from smartgw.routing.model_catalog import ANY_MODEL, cost_of, find_price
from smartgw.telemetry.model_counts import CallReport
from smartgw.telemetry.traffic_counts import OTHER
from smartgw.transport.exchange import Exchange

MAX_NAMES_PER_CALLER: Final = 16
"""Maximum unconfigured model names that get usage rows, per caller, day and worker."""
_MAX_NAMES: Final = 16_384
_DAY_SECONDS: Final = 86_400
_CALLER_ERRORS: Final = ("", "4xx", "client_disconnected")
_ACCOUNT_STATUSES: Final = (401, 402, 403, 429)
"""With these, a model server rejects the deployment's key or account, rather than the call."""
_PLAUSIBLE_NAME: Final = re.compile(r"(?!sgw_)[\w./][\w.:/@+ -]{0,127}", re.ASCII)
"""Matches plausible model names, but not an API key sent as the model by mistake."""


class ClientModelNames:
    """Limits the model names that clients choose, because many servers accept any name.

    The limit is per caller, so that one caller cannot use up the rows of the others.
    """

    def __init__(self) -> None:
        self._names: dict[tuple[str, str], set[str]] = {}
        self._count = 0
        self._day = 0

    def admit(self, app_id: str, caller: str, name: str, now: float) -> bool:
        """Return whether a name gets its own usage row. `now` is in Unix seconds."""
        if not _PLAUSIBLE_NAME.fullmatch(name):
            return False
        day = int(now // _DAY_SECONDS)
        if day != self._day or self._count >= _MAX_NAMES:
            self._names.clear()
            self._count = 0
            self._day = day
        names = self._names.setdefault((app_id, caller), set())
        if name not in names and len(names) < MAX_NAMES_PER_CALLER:
            names.add(name)
            self._count += 1
        return name in names

    def is_admitted(self, app_id: str, caller: str, name: str) -> bool:
        """Return whether a name has been admitted."""
        return name in self._names.get((app_id, caller), ())


def model_in_body(body: HeldBody) -> str:
    """Return the `model` field of a JSON body, or an empty string. It may be any text."""
    try:
        value = body.value("model")
    except BadCall:
        return ""
    return value if isinstance(value, str) else ""


def report_call(
    exchange: Exchange, call: MeteredCall, names: ClientModelNames, *, now: float, wall: float
) -> CallReport:
    """Describe a settled call of an `llm` app.

    Args:
        now: the time of `time.monotonic`.
        wall: the same moment in Unix seconds.
    """
    llm = call.llm
    catalog = call.terms.catalog
    assert llm is not None
    assert exchange.vhost is not None
    deployed = exchange.deployed
    if catalog is None:
        name = (llm.model or call.model) if call.format is not None or call.model else ""
        configured = name == llm.model or find_price(llm.prices, name) is not None
    else:
        name = call.model if deployed is None else deployed.model
        configured = name in catalog.models
    report = CallReport(model=name, configured=configured, counted=_counts_here(exchange, call))
    accepted = bool(call.attempts) and 200 <= exchange.status < 300
    if name and not configured:
        caller = "" if exchange.consumer is None else exchange.consumer.text
        app_id = exchange.vhost.app_id
        admitted = accepted and names.admit(app_id, caller, name, wall)
        if not (admitted or names.is_admitted(app_id, caller, name)):
            report.model = OTHER
    if call.format is None:
        return report

    reported = None if call.settled is None else call.settled.tokens
    refused = call.settled is REFUSED
    is_unreported = accepted and reported is None and not refused
    report.estimated = is_unreported or (call.settled is not None and call.settled.is_partial)
    tokens = _estimate(call) if is_unreported else reported
    price = find_price(llm.prices, name) or find_price(llm.prices, ANY_MODEL)
    if price is not None and tokens is not None:
        report.cost = cost_of(
            price,
            prompt=tokens.input,
            cached=tokens.cached,
            cache_write=tokens.cache_write,
            output=tokens.output,
        )
    if deployed is not None and call.fallback is not None and call.fallback.abandoned:
        tried = {attempt.deployment_id for attempt in call.fallback.abandoned}
        report.abandoned = tuple(tried - {deployed.deployment_id})
    if not report.counted or _is_rejected(exchange):
        return report

    report.operation = call.format.name
    report.deployment = "" if deployed is None else deployed.deployment_id
    report.error = _error(exchange, call)
    report.failed = _blames_deployment(exchange, report.error)
    output = None if call.usage is None else call.usage.output
    if not report.error and output is not None and output.first_token_at is not None:
        report.time_to_first_token = max(0.0, output.first_token_at - exchange.started)
        # The choices of one call are generated in parallel.
        choices = 1 if call.plan is None else max(1, call.plan.answers)
        later_tokens = 0 if reported is None else reported.output // choices - 1
        if later_tokens > 0:
            report.time_per_output_token = (now - output.first_token_at) / later_tokens
    return report


def _counts_here(exchange: Exchange, call: MeteredCall) -> bool:
    """Return whether this gateway counts a call that several clusters may have seen.

    The cluster that answers a call counts it. Any number of clusters may fail a call, so a failure
    is counted by the gateway that the client is connected to.
    """
    status = exchange.status
    fallback = call.fallback
    declined = fallback is not None and (
        call.declined or (fallback.peer_declined and status in fallback.statuses)
    )
    rejected_after_forward = exchange.to_peer is not None and _is_rejected(exchange)
    if 200 <= status < 500 and not declined and not rejected_after_forward:
        return exchange.to_peer is None
    return exchange.forward_token is None


def _is_rejected(exchange: Exchange) -> bool:
    return exchange.reason is not None and 400 <= exchange.status < 500


def _blames_deployment(exchange: Exchange, error: str) -> bool:
    if exchange.reason is not None:
        return exchange.reason in UNSERVED or exchange.reason is Reason.STREAM_ERROR
    return error not in _CALLER_ERRORS or exchange.status in _ACCOUNT_STATUSES


def _estimate(call: MeteredCall) -> TokenCounts:
    """Estimate the tokens of a call that reported no usage, such as an aborted stream."""
    usage = call.usage
    if usage is not None and (used := usage.estimate()) is not None:
        return used
    known = None if usage is None else usage.known
    if known is None:
        known = TokenCounts(input=0 if call.plan is None else call.plan.prompt, cached=0, output=0)
    output_tokens = 0 if usage is None or usage.output is None else usage.output.tokens
    runs_on = call.in_background or (usage is not None and usage.runs_on)
    if runs_on and call.plan is not None:
        cap = TYPICAL_OUTPUT if call.plan.cap is None else call.plan.cap
        output_tokens = max(output_tokens, cap * call.plan.answers)
    return TokenCounts(
        known.input, known.cached, max(known.output, output_tokens), known.cache_write
    )


def _error(exchange: Exchange, call: MeteredCall) -> str:
    """Return the value of the label `error_type`, which is empty for a successful call."""
    if exchange.reason is not None:
        return exchange.reason.value
    if exchange.status >= 300:
        return f"{exchange.status // 100}xx"
    # Clients may close the connection as soon as they have read the last event.
    complete = call.complete or (call.usage is not None and call.usage.ended)
    return "" if complete else "client_disconnected"
