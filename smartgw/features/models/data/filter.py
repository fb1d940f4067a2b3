"""Reserves and settles the cost of calls.

A call is charged before its first attempt at a local host and settled once, regardless of how many
hosts were tried.
"""

import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final
from urllib.parse import unquote_to_bytes

from smartgw.base.client_ip import identity_key
from smartgw.base.clock import SECOND
from smartgw.base.errors import Reason
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.base.wording import summarize_names
from smartgw.features.models.data import ollama
from smartgw.features.models.data.balances import BalanceReader
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.buffering import BodyBuffers
from smartgw.features.models.data.call import MeteredCall, call_of
from smartgw.features.models.data.call_edits import (
    decompress_refusal,
    head_for_body,
    isolate_caches,
    may_hide_key,
    request_for_host,
    with_content_length,
)
from smartgw.features.models.data.call_errors import (
    describe_amount,
    forbidden_model,
    invalid_body,
    over_budget_detail,
)
from smartgw.features.models.data.call_limits import (
    check_models,
    check_tools,
    has_writing_tools,
    paid_tools,
)
from smartgw.features.models.data.call_reports import ClientModelNames, model_in_body, report_call
from smartgw.features.models.data.caller_budgets import CallerBudgets
from smartgw.features.models.data.cap_refusal import (
    MAX_BYTES,
    STATUSES,
    CapKey,
    CapLimits,
    HeldRefusal,
    corrected_plan,
    fit_limits,
    reported_limits,
)
from smartgw.features.models.data.fallback import DECLINED, is_repeatable
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.interruption import StreamEstimator, estimator_for
from smartgw.features.models.data.model_list import ModelListFilter, list_filter, retrieved_model
from smartgw.features.models.data.model_router import ModelRouter
from smartgw.features.models.data.models import Catalogs, content_type
from smartgw.features.models.data.operations import (
    SHOW_PATH,
    EventStyle,
    find_operation,
    find_rewritten,
    forwarded_operation,
    model_in,
    paths_of,
    takes_model,
)
from smartgw.features.models.data.plan import CallPlan, fit_remaining, plan
from smartgw.features.models.data.providers import (
    mask_key,
    remove_caller_account,
    remove_provider_account,
    request_uncompressed,
)
from smartgw.features.models.data.requested_model import is_form, requested_model
from smartgw.features.models.data.salts import (
    takes_salt,
)
from smartgw.features.models.data.spending_gate import SpendingGate
from smartgw.features.models.data.stored_responses import (
    StoredResponses,
    deployment_of,
    stored_call_for_body,
    stored_call_of,
)
from smartgw.features.models.data.usage import UsageReader, is_event_stream
from smartgw.features.usage.data.spending import Spender, Spent
from smartgw.proxy.forwarded_charges import PAID
from smartgw.proxy.limits.window import CHECK_FAILED
from smartgw.proxy.plugins.body import body_limit_detail
from smartgw.proxy.proxy import Proxy
from smartgw.proxy.upstreams import target_of
from smartgw.proxy.worker.topics import merge_into
from smartgw.routing.access_config import (
    MAX_TEXT,
    OPEN_ACCESS,
    AppProtocol,
    BudgetGroup,
    LlmConfig,
)
from smartgw.routing.clusters.retries import AttemptFailure
from smartgw.routing.consumer import Consumer, may_use_model
from smartgw.routing.model_catalog import ModelCatalog
from smartgw.routing.wellknown import BUDGETS_PATH
from smartgw.settings.gateway import Settings
from smartgw.transport.exchange import CallHandler, Exchange, ResponseState, Sent
from smartgw.transport.exchange_handler import FilterAction
from smartgw.transport.headers import first_value, make_chunked
from smartgw_hosts.cache import MIB, Cache
from smartgw_hosts.http.heads import RequestHead, ResponseHead

_HTTP: Final[AppProtocol] = AppProtocol.HTTP
_REFUND_WAIT_SECONDS: Final = 10
_REDIRECT: Final = 300
_MAX_QUERY_PARAMETERS: Final = 1_000
"""Maximum number of query parameters. A longer query is assumed to name a model."""
_MAX_REFITS: Final = 3
"""Maximum charge retries for one call while concurrent calls keep using up the budget."""


class CallMeter(CallHandler):
    """Meters the calls handled by one process.

    Attributes:
        groups, spending: this process's copies of `BUDGET_GROUPS` and `SPENDING`.
    """

    def __init__(
        self,
        settings: Settings,
        proxy: Proxy,
        catalogs: Catalogs,
        responses: StoredResponses,
        models: ModelRouter,
    ) -> None:
        self.groups: dict[str, BudgetGroup] = {}
        self.spending: dict[str, Spent] = {}
        self._deletions: dict[str, float] = {}
        self.gate = SpendingGate()
        self._proxy = proxy
        self._meter = proxy.limits.meter
        self._catalogs = catalogs
        self._responses = responses
        self._models = models
        self._buffers = BodyBuffers(settings, proxy, catalogs, self._finish)
        self._budget_cache: Cache[tuple[str, str, str, str, str | bytes], CallerBudgets] = Cache(
            8 * MIB
        )
        self._model_names = ClientModelNames()
        self._cap_limits = CapLimits()

    def configure(self, settings: Settings) -> None:
        """Apply settings to new requests."""
        self._buffers.configure(settings)

    # ---- request ----

    def begin(self, exchange: Exchange) -> Reason | FilterAction | None:
        """The `price` filter: attach a call if the app or its caller may have budgets."""
        assert exchange.vhost is not None
        terms = exchange.vhost.config.access
        if terms is None and exchange.consumer is None:
            return None
        if terms is not None and exchange.request.target == BUDGETS_PATH:
            free_call = MeteredCall(self, terms, 0, exchange.consumer, self._group_of(exchange))
            known = self.budgets(exchange, free_call)
            reader = BalanceReader(self._proxy, known, is_catalog=terms.catalog is not None)
            return reader.begin(exchange)
        if terms is not None and terms.catalog is not None:
            answer = self._catalogs.answer(exchange, terms.catalog)
            if answer is not None:
                return answer
        call, request = self.classify(exchange), exchange.request
        if not isinstance(call, MeteredCall):
            return call
        exchange.call, terms = call, call.terms
        call.paid = forwarded_operation(exchange.routed) == PAID
        if terms.max_body is not None and max(request.length, exchange.received) > terms.max_body:
            exchange.detail = body_limit_detail(terms.max_body)
            return Reason.BODY_TOO_LARGE
        if terms.llm is None:
            return None
        if exchange.forward_token is None:
            remove_caller_account(exchange)
        if (reason := check_target(exchange, call)) is not None:
            return reason
        stored = stored_call_of(call, request.method, request.target)
        if stored is None and (target := _rewritten_target(exchange)) is not None:
            stored = stored_call_of(call, request.method, target)
        call.stored = stored
        if stored is not None and stored.in_path:
            reason = self._responses.resolve(exchange, stored)
            if reason is not None or terms.catalog is None:
                return reason
        needs_body = stored is not None or terms.catalog is not None or _needs_model_check(exchange)
        if _is_show(request, call):
            needs_body = True
            call.model_list = ModelListFilter(ollama.public_details)
            request_uncompressed(exchange)
        if call.format is None and not needs_body and not _needs_model_rename(request, terms.llm):
            _allow_fallback(exchange, call, "")
            return None
        return self._buffers.start(exchange, call)

    def classify(self, exchange: Exchange) -> MeteredCall | Reason | None:
        """Classify a request without reading its body. Return None if it is not metered."""
        assert exchange.vhost is not None
        terms, consumer = exchange.vhost.config.access or OPEN_ACCESS, exchange.consumer
        request = exchange.request
        group = self._group_of(exchange)
        if terms.is_free and group is None and (consumer is None or consumer.budget is None):
            return None
        if terms.protocol is _HTTP:
            return MeteredCall(self, terms, 1, consumer, group)
        # A forwarded request has the upstream's path, so the sending peer specifies the operation.
        operation = forwarded_operation(exchange.routed)
        if operation is None:
            operation = find_operation(terms, request.method, request.target)
        if operation is None:
            exchange.detail = f"the app supports {paths_of(terms)}"
            return Reason.UNKNOWN_OPERATION
        model = model_in(terms, request.target)
        target = _rewritten_target(exchange)
        if target is not None:
            operation = find_rewritten(terms, request.method, target, operation)
            model = model_in(terms, target) or model
        if model is not None and not may_use_model(consumer, model):
            return forbidden_model(exchange, model)
        return MeteredCall(self, terms, operation, consumer, group)

    def _group_of(self, exchange: Exchange) -> BudgetGroup | None:
        consumer = exchange.consumer
        if consumer is None or not consumer.budget_group:
            return None
        return self.groups.get(consumer.budget_group)

    def request_body(self, exchange: Exchange, payload: bytes) -> bool:
        return self._buffers.feed(exchange, call_of(exchange), payload)

    def request_end(self, exchange: Exchange) -> None:
        self._buffers.end(exchange, call_of(exchange))

    def _finish(self, exchange: Exchange, call: MeteredCall) -> Reason | None:
        """Validate the complete body and compute the call's reservation."""
        body, llm = call.body, call.terms.llm
        assert body is not None
        assert llm is not None
        call.holding = False
        is_show = _is_show(exchange.request, call)
        catalog, consumer, model_name = call.terms.catalog, exchange.consumer, ""
        try:
            if body.size or call.format is not None:
                body.finish()
                if is_show:
                    body = call.body = ollama.show_request(body)
                    call.body_replaced = True
                call.model = model_in_body(body)
            exchange.pending = body.parts
            exchange.pending_size = body.size
            if call.body_replaced:
                exchange.request = head_for_body(exchange.request, body)
            if (reason := self._resolve_ids(exchange, call, body)) is not None:
                return reason
            is_limited = consumer is not None and consumer.is_limited
            if catalog is not None or is_limited or call.format is None:
                default = llm.model if catalog is None else catalog.default
                if call.stored is not None and call.stored.home is not None:
                    default = call.stored.home.model or default
                model_name = requested_model(body, body.content_type, default)
                if catalog is None:
                    model_name = llm.model or model_name
                if is_show or (call.format is not None and call.format.style is EventStyle.OLLAMA):
                    model_name = ollama.resolve_tag(model_name, partial(_offers, catalog, consumer))
                if not may_use_model(consumer, model_name):
                    return forbidden_model(exchange, model_name)
            if catalog is not None:
                reason = self._choose(exchange, catalog, model_name)
                if reason is not None:
                    return reason
                llm = self._catalogs.policy_for(exchange, catalog, llm)
                isolate_caches(exchange, call, body)
            self._check_limits(exchange, call, llm)
            _allow_fallback(exchange, call, model_name)
            self._plan(exchange, call, llm)
        except BadCall as error:
            return invalid_body(exchange, error)
        return None

    def _resolve_ids(self, exchange: Exchange, call: MeteredCall, body: HeldBody) -> Reason | None:
        """Verify the stored state that a body refers to. Raises BadCall."""
        if call.stored is not None and call.stored.in_path:
            return None
        stored = call.stored = stored_call_for_body(call, body)
        if stored is None or not body.mentions:
            return None
        return self._responses.resolve_body(exchange, stored, body)

    def _check_limits(self, exchange: Exchange, call: MeteredCall, llm: LlmConfig) -> None:
        """Apply the caller's limits to a call's tools and further models. Raises BadCall."""
        body, consumer = call.body, exchange.consumer
        assert body is not None
        assert exchange.vhost is not None
        if body.mentions:
            check_models(body, partial(self._catalogs.name_at_server, exchange, call.terms))
        has_limit = call.budget.smallest is not None or (
            consumer is not None and consumer.is_limited
        )
        if has_limit and call.format is not None:
            check_tools(body, llm, exchange.vhost.app_id)

    def _choose(self, exchange: Exchange, catalog: ModelCatalog, model: str) -> Reason | None:
        """Choose a call's deployment. A stored response is pinned to the deployment that has it."""
        stored = call_of(exchange).stored
        home = None if stored is None else stored.home
        if home is None or exchange.forward_token is not None:
            return self._catalogs.choose(exchange, catalog, model)
        found = deployment_of(catalog, model, home)
        return found if isinstance(found, Reason) else self._catalogs.pin(exchange, model, found)

    def _plan(self, exchange: Exchange, call: MeteredCall, llm: LlmConfig) -> None:
        """Decide the reservation and the body changes under these settings. Raises BadCall."""
        body = call.body
        assert body is not None
        call.llm = llm
        if call.format is not None:
            planned = plan(call.format, body, llm, call.max_units)
            call.cap_key = _cap_key(exchange, call, llm) if planned.cap_field else None
            call.plan = self._fit_server(call, planned, llm)
            call.units = call.plan.reserved
            call.in_background = body.is_on("background")
            deployed = exchange.deployed
            if deployed is not None and takes_salt(call.format):
                call.cache_salt = deployed.cache_salt
        elif body.size:
            call.renamed = llm.model

    def _fit_server(self, call: MeteredCall, planned: CallPlan, llm: LlmConfig) -> CallPlan:
        """Fit the gateway's cap to the limits that the deployment's servers have reported."""
        key = call.cap_key
        known = None if key is None else self._cap_limits.get(key, time.monotonic())
        if known is None:
            return planned
        assert call.body is not None
        return fit_limits(
            planned,
            known,
            llm.weights,
            is_chat=call.format is not None and not call.format.cap,
            is_sent_once=has_writing_tools(call.body),
        )

    def _has_other_limits(self, exchange: Exchange, call: MeteredCall, llm: LlmConfig) -> bool:
        """Return whether learned limits require a new cap after a change of deployment."""
        before = call.cap_key
        key = _cap_key(exchange, call, llm)
        if before is None or before == key:
            return False
        now = time.monotonic()
        return any(self._cap_limits.get(candidate, now) is not None for candidate in (before, key))

    def _replan(self, exchange: Exchange, call: MeteredCall) -> None:
        """Replace the plan and the reservation of a call that has moved to another deployment.

        Raises:
            BadCall: the call is invalid under the settings of that deployment.
        """
        terms = call.terms
        if terms.catalog is None or terms.llm is None:
            return
        llm = self._catalogs.policy_for(exchange, terms.catalog, terms.llm)
        if call.body is not None:
            self._check_limits(exchange, call, llm)
        if llm == call.llm and not self._has_other_limits(exchange, call, llm):
            return
        if call.charged_at and call.charged is not None:
            self._meter.settle(call.charged.budgets, -call.units, call.charged_at)
        call.charged_at = 0
        call.charge_started = False
        call.refits = 0
        call.corrections = 0
        self._plan(exchange, call, llm)

    # ---- before the first attempt ----

    def reserve(self, exchange: Exchange) -> bool:
        call = call_of(exchange)
        if call.fallback is not None and call.fallback.abandoned:
            try:
                self._replan(exchange, call)
            except BadCall as error:
                self._proxy.fail(exchange, invalid_body(exchange, error), str(error))
                return False
        if call.charge_started or call.paid:
            return True
        call.charge_started = True
        limit = call.max_units
        if limit is not None and call.units > limit:
            self._proxy.fail(exchange, Reason.OVER_BUDGET, over_budget_detail(call, limit))
            return False
        known = self.budgets(exchange, call)
        if not known.budgets:
            return True
        call.charged = known
        if self.gate.is_open or not known.spans_clusters:
            return self._charge(exchange, call, known)
        if not self.gate.wait(partial(self._proxy.run, exchange, self._charge_after_wait, known)):
            self._proxy.fail(exchange, Reason.OVERLOADED)
        return False

    def _charge_after_wait(self, exchange: Exchange, budgets: CallerBudgets) -> None:
        if not exchange.stopped and self._charge(exchange, call_of(exchange), budgets):
            self._proxy.run(exchange, self._dispatch_after_wait)

    def _dispatch_after_wait(self, exchange: Exchange) -> None:
        # A host may have left or lost its enrollment while the call was being charged.
        if self._proxy.targets.refresh(exchange) is None:
            self._proxy.fail(exchange, Reason.NO_UPSTREAM)
        else:
            self._proxy.router.dispatch(exchange)

    def _charge(self, exchange: Exchange, call: MeteredCall, budgets: CallerBudgets) -> bool:
        result = self._meter.begin(budgets.charge(call.units), self._on_charged, exchange)
        return result is not None and self._handle_charge(exchange, call, result[0], result[1])

    def note_deletions(self, changes: Mapping[str, float | None]) -> None:
        """Apply changes of `DELETIONS`."""
        merge_into(self._deletions, changes)
        self._budget_cache.clear()

    def budgets(self, exchange: Exchange, call: MeteredCall) -> CallerBudgets:
        """Return a caller's budgets for the app that it called."""
        consumer, vhost = exchange.consumer, exchange.vhost
        assert vhost is not None
        deployed = exchange.deployed
        model = "" if deployed is None else deployed.model
        caller = exchange.client if consumer is None else consumer.line
        key = exchange.tenant, vhost.tenant, vhost.app_id, model, caller
        known = self._budget_cache.entries.get(key)
        if known is None or (known.limits is not call.budget and known.limits != call.budget):
            model_key = identity_key(model) if model else "-"
            owner = vhost.tenant or DEFAULT_TENANT  # `exchange.tenant` is empty for a sole tenant
            known = CallerBudgets(
                limits=call.budget,
                app_id=vhost.app_id,
                caller=exchange.caller_key,
                model=model_key,
                tenant=exchange.tenant,
                owner=owner,
                since=self._deletions.get(owner, 0.0),
                spender=None if consumer is None else Spender(owner, vhost.app_id, consumer.text),
                spending=self.spending,
            )
            self._budget_cache.put(key, known, 1_500 + len(model) + len(caller))
        return known

    def _on_charged(self, exchange: Exchange, wait: int, results: Sequence[int]) -> None:
        """Resume a call after an asynchronous charge has completed."""
        call = call_of(exchange)
        assert call.charged is not None
        if exchange.stopped:
            if not wait:
                self._meter.settle(call.charged.budgets, -call.units, self._meter.now)
        elif self._handle_charge(exchange, call, wait, results):
            self._proxy.run(exchange, self._dispatch_after_wait)

    def _handle_charge(
        self, exchange: Exchange, call: MeteredCall, wait: int, results: Sequence[int]
    ) -> bool:
        """Return whether a charge succeeded. If it did not, reject the call."""
        assert call.charged is not None
        if wait == CHECK_FAILED:
            self._proxy.fail(exchange, Reason.REDIS_UNAVAILABLE)
            return False
        if exchange.limits is not None:
            exchange.limits.budgets = call.charged.policies
            exchange.limits.results = results
            exchange.limits.counts_tokens = call.terms.llm is not None
        if not wait:
            call.charged_at = self._meter.now
            return True
        if _refit(call, call.charged, results):
            self._meter.retract_refusal()
            return self._charge(exchange, call, call.charged)
        exchange.retry_after = -(-wait // SECOND)
        shortfall = call.charged.shortfall(results)
        left = call.charged.remaining(results, refills=False)
        if left is not None and left < call.min_units:
            call.denied = call.min_units
            reserves = call.terms.llm is not None
            if reserves and call.charged.fits_recorded_spending(call.denied, time.time()):
                exchange.retry_after = min(exchange.retry_after, _REFUND_WAIT_SECONDS)
                shortfall += ", unless running calls use less than they reserved"
        needed = describe_amount(call, call.denied or call.units)
        exchange.detail = (
            f"the request needs {needed}, but {shortfall}; retry in {exchange.retry_after} s"
        )
        self._proxy.fail(exchange, Reason.RATE_LIMITED)
        return False

    def for_host(
        self, exchange: Exchange, request: RequestHead, pending: list[bytes] | None
    ) -> tuple[RequestHead, list[bytes] | None]:
        call = call_of(exchange)
        call.attempts += 1
        return request_for_host(exchange, call, request, pending)

    # ---- response ----

    def response(self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool) -> None:
        call = call_of(exchange)
        if _may_refuse_cap(exchange, call, head) or may_hide_key(exchange, head):
            call.refusal = HeldRefusal(head)
            self._hold_refusal(exchange, call.refusal, payload, done=done)
        elif self._models.is_answer(exchange, head, payload, done):
            self._proxy.deliver(exchange, head, payload, done)

    def _hold_refusal(
        self, exchange: Exchange, refusal: HeldRefusal, payload: bytes, *, done: bool
    ) -> None:
        """Collect an error response and decompress it. If the cap caused it, correct the call."""
        refusal.body += payload
        fits = len(refusal.body) <= MAX_BYTES
        if fits and not done:
            return
        call = call_of(exchange)
        call.refusal = None
        if may_hide_key(exchange, refusal.head) and not (done and decompress_refusal(refusal)):
            call.attempts -= 1
            detail = f"the provider's {refusal.head.status} response cannot be decompressed"
            self._proxy.fail(exchange, Reason.UPSTREAM_MALFORMED, detail)
            return
        may_correct = fits and _may_refuse_cap(exchange, call, refusal.head)
        if may_correct and self._correct_cap(exchange, call, refusal):
            self._proxy.router.repeat(exchange)
            return
        if done and refusal.head.length < 0:
            refusal.head.length = len(refusal.body)
            refusal.head.lines.append(b"Content-Length: %d" % len(refusal.body))
        if self._models.is_answer(exchange, refusal.head, refusal.body, done):
            self._proxy.deliver(exchange, refusal.head, refusal.body, done)

    def _correct_cap(self, exchange: Exchange, call: MeteredCall, refusal: HeldRefusal) -> bool:
        """Record the limits in an error response, and return whether to retry the call."""
        assert call.plan is not None
        assert call.cap_key is not None
        assert call.body is not None
        planned = corrected_plan(call.plan, refusal.body, call.corrections)
        if planned is None:
            return False
        limits = reported_limits(refusal.body)
        self._cap_limits.learn(call.cap_key, limits, time.monotonic())
        may_have_written = has_writing_tools(call.body) and not limits.refuses_field
        if may_have_written or not exchange.may_retry(AttemptFailure.CAP_REFUSED):
            return False
        call.plan = planned
        call.corrections += 1
        call.attempts -= 1
        return True

    def sanitize(self, exchange: Exchange, head: ResponseHead) -> None:
        """Remove provider account headers from a local host's response. Peers remove their own."""
        if call_of(exchange).is_model and exchange.to_peer is None:
            remove_provider_account(exchange, head)

    def response_start(
        self, exchange: Exchange, head: ResponseHead, payload: bytes, done: bool
    ) -> bytes:
        call = call_of(exchange)
        call_plan = call.plan
        if exchange.to_peer is None and call.format is not None:
            streamed = is_event_stream(first_value(head.lines, b"content-type"), call.format.style)
            hides = call_plan is not None and call_plan.hides_usage
            call.usage = UsageReader(
                call.format,
                streamed=streamed,
                hides=hides,
                clock=time.monotonic,
                estimator=_estimator(call) if streamed else None,
                paid_tools=() if call.body is None else paid_tools(call.body),
            )
            if call_plan is not None and call_plan.adds_cap:
                head.lines.append(b"X-Smartgw-Output-Cap: %d" % (call_plan.cap or 0))
            if hides and streamed and not done and head.length >= 0:
                make_chunked(head)
        self._buffers.release(exchange, call)
        if exchange.to_peer is None and call.stored is not None:
            self._responses.sign(exchange, call.stored, head, done=done)
        if call.model_list is not None:
            if head.status >= _REDIRECT or (done and not payload):
                call.model_list = None
            elif not done and head.length >= 0:
                make_chunked(head)
        if exchange.deployed is not None:
            call.key_mask = mask_key(exchange, head)
        size = len(payload)
        payload = call.feed_response(payload)
        if done:
            payload += call.finish_response()
            if len(payload) != size and head.length >= 0:
                head.length = len(payload)
                head.lines = with_content_length(head.lines, head.length)
        return payload

    def response_body(self, exchange: Exchange, payload: bytes) -> bytes:
        call = call_of(exchange)
        if call.refusal is not None:
            self._hold_refusal(exchange, call.refusal, payload, done=False)
        elif call.fallback is not None and call.fallback.reading is not None:
            call.fallback.reading.feed(payload)
        else:
            return call.feed_response(payload)
        return b""

    def response_end(self, exchange: Exchange) -> bytes | None:
        call = call_of(exchange)
        if call.refusal is not None:
            self._hold_refusal(exchange, call.refusal, b"", done=True)
        elif call.fallback is not None and call.fallback.reading is not None:
            self._models.fall_back(exchange)
        else:
            return call.finish_response()
        return None

    def settle(self, exchange: Exchange) -> None:
        call = call_of(exchange)
        self._buffers.release(exchange, call)
        reached_peer = exchange.reason is None or exchange.sent is not Sent.NONE
        if exchange.to_peer is not None and reached_peer:
            call.attempts = 0  # the peer cluster charges the call
        elif _sender_falls_back(exchange, call):
            call.attempts = 0  # only the attempt that answers is charged
        if call.usage is not None and call.usage.error is not None and exchange.status < _REDIRECT:
            exchange.reason = Reason.STREAM_ERROR
            self._models.stream_failed(exchange, call.usage.error)
        change = call.settle(exchange.status)
        if change and call.charged_at and call.charged is not None:
            self._meter.settle(call.charged.budgets, change, call.charged_at)
        if call.terms.llm is not None:
            call.report = report_call(
                exchange, call, self._model_names, now=time.monotonic(), wall=time.time()
            )


def _estimator(call: MeteredCall) -> StreamEstimator | None:
    llm = call.llm
    if llm is None or llm.interrupted != "estimate" or call.format is None or call.body is None:
        return None
    return estimator_for(call.format.style, call.body, llm, time.monotonic)


def _may_refuse_cap(exchange: Exchange, call: MeteredCall, head: ResponseHead) -> bool:
    """Return whether a local host may be refusing the output cap that the gateway has set."""
    if call.plan is None or not call.plan.cap_field or head.status not in STATUSES:
        return False
    waiting = exchange.response_state is ResponseState.WAITING
    return waiting and exchange.to_peer is None and call.body is not None


def _cap_key(exchange: Exchange, call: MeteredCall, llm: LlmConfig) -> CapKey:
    assert exchange.vhost is not None
    deployed = exchange.deployed
    return CapKey(
        tenant=exchange.tenant,
        app_id=exchange.vhost.app_id,
        caller=exchange.client if exchange.consumer is None else exchange.consumer.line,
        deployed_app_id="" if deployed is None else deployed.app_id,
        deployment_id="" if deployed is None else deployed.deployment_id,
        model=(llm.model or call.model)[:MAX_TEXT],
    )


def _refit(call: MeteredCall, budgets: CallerBudgets, results: Sequence[int]) -> bool:
    """Lower the gateway's cap after a refused charge. Return whether to charge again."""
    planned = call.plan
    llm = call.llm
    if planned is None or llm is None or not planned.adds_cap or call.refits >= _MAX_REFITS:
        return False
    fitted = fit_remaining(
        planned,
        llm.weights,
        day=budgets.remaining(results, refills=False),
        minute=budgets.remaining(results, refills=True),
    )
    if fitted is None:
        return False
    call.refits += 1
    call.plan = fitted
    call.units = fitted.reserved
    return True


def _needs_model_rename(request: RequestHead, llm: LlmConfig) -> bool:
    """Return whether `llm.model` must be set in the body of a fixed-price call."""
    if llm.model is None or request.length == 0:
        return False
    media_type = content_type(request).partition(b";")[0].strip().lower()
    # curl labels JSON as a URL-encoded form by default.
    if media_type in (b"", b"application/x-www-form-urlencoded"):
        return takes_model(request.target)
    return media_type == b"application/json" or is_form(media_type)


def _allow_fallback(exchange: Exchange, call: MeteredCall, model: str) -> None:
    """Decide which failures allow fallback to another server. Raises BadCall."""
    fallback = call.fallback
    catalog = call.terms.catalog
    request = exchange.request
    assert fallback is not None
    if request.method == b"POST":
        call.repeatable = is_repeatable(call.format, request.target, call.body)
    if catalog is not None and model in catalog.fallback_on:
        fallback.statuses = DECLINED.union(catalog.fallback_on[model])


def _sender_falls_back(exchange: Exchange, call: MeteredCall) -> bool:
    """Return whether a forwarded call failed in a way that makes the sending peer fall back."""
    fallback = call.fallback
    if fallback is None or exchange.forward_token is None or call.terms.catalog is None:
        return False
    if exchange.reason is None:
        return call.declined
    return call.repeatable and exchange.status >= 500 and fallback.applies_to(exchange.reason)


def _is_show(request: RequestHead, call: MeteredCall) -> bool:
    return call.format is None and request.target.partition(b"?")[0] == SHOW_PATH


def _offers(catalog: ModelCatalog | None, consumer: Consumer | None, model: str) -> bool:
    return may_use_model(consumer, model) if catalog is None else model in catalog.models


def check_target(exchange: Exchange, call: MeteredCall) -> Reason | None:
    """Apply the checks of an `llm` app that need no body. They charge and count nothing."""
    if exchange.forward_token is None and (reason := _restrict_model_list(exchange, call)):
        return reason
    target = exchange.request.target
    if _query_has_model(target) or _query_has_model(_rewritten_target(exchange) or b""):
        return invalid_body(exchange, BadCall("`model` must be in the body, not in the query"))
    return None


def _restrict_model_list(exchange: Exchange, call: MeteredCall) -> Reason | None:
    """Filter the host's model list if the API key is restricted to certain models."""
    consumer = exchange.consumer
    if consumer is None or not consumer.is_limited:
        return None
    request = exchange.request
    model = retrieved_model(request.method, request.target)
    if model is not None and not may_use_model(consumer, model):
        exchange.detail = f"the API key may use {summarize_names(map(repr, consumer.models))}"
        return Reason.MODEL_NOT_FOUND
    call.model_list = list_filter(consumer, request.method, request.target)
    if call.model_list is not None:
        request_uncompressed(exchange)
    return None


def _rewritten_target(exchange: Exchange) -> bytes | None:
    """Return the rewritten upstream target, or None if the target is unchanged."""
    return None if exchange.routed is None else target_of(exchange, exchange.routed)


def _query_has_model(target: bytes) -> bool:
    """Return whether the query has a `model` parameter in any spelling."""
    query = target.partition(b"?")[2]
    fields = query.replace(b";", b"&").split(b"&", _MAX_QUERY_PARAMETERS)
    if len(fields) > _MAX_QUERY_PARAMETERS:
        return True
    return any(
        unquote_to_bytes(parameter.partition(b"=")[0]).lower() == b"model" for parameter in fields
    )


def _needs_model_check(exchange: Exchange) -> bool:
    """Return whether a fixed-price call's body must be parsed to find its model."""
    consumer = exchange.consumer
    return consumer is not None and consumer.is_limited and exchange.request.length != 0
