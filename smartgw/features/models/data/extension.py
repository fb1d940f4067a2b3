"""Installs metering and model routing in the proxy of a data plane."""

from dataclasses import asdict
from functools import partial
from typing import Final

from smartgw.base.errors import Reason
from smartgw.base.wording import pluralize
from smartgw.features.models.data.call import MeteredCall
from smartgw.features.models.data.filter import CallMeter, check_target
from smartgw.features.models.data.model_router import ModelRouter
from smartgw.features.models.data.models import Catalogs
from smartgw.features.models.data.response_ids import ResponseKeys
from smartgw.features.models.data.stored_responses import StoredResponses
from smartgw.features.usage.data.topics import DELETIONS, SPENDING, SPENDING_LOADED
from smartgw.proxy.explain import explain_body_limit
from smartgw.proxy.hooks import ExplanationRecorder, Filter
from smartgw.proxy.limits.budgets import Charged
from smartgw.proxy.proxy import Proxy
from smartgw.proxy.worker.data_plane import Extension, LocalDataPlane
from smartgw.proxy.worker.topics import BUDGET_GROUPS, merge_into
from smartgw.routing.wellknown import BUDGETS_PATH
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import key_files, load_gateway_identity
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import FilterAction
from smartgw_hosts import keyfile

_PURPOSE: Final = b"smartgw-resp-key"


def install(plane: LocalDataPlane) -> None:
    """Add the `price` filter and its hooks."""
    metering = Metering(plane.proxy, plane.settings, plane.process.secret)
    plane.extensions.append(metering)
    plane.handlers.subscribe(BUDGET_GROUPS, partial(merge_into, metering.calls.groups))
    plane.handlers.subscribe(DELETIONS, metering.calls.note_deletions)
    plane.handlers.subscribe(SPENDING, partial(merge_into, metering.calls.spending))
    plane.handlers.subscribe(SPENDING_LOADED, lambda _: metering.calls.gate.open())


class Metering(Extension):
    """Adds the `price` filter to a proxy, and explains that filter.

    Args:
        random_key: signs the ids of stored responses if the gateway has no key file.
    """

    def __init__(self, proxy: Proxy, settings: Settings, random_key: bytes) -> None:
        self._meter = proxy.limits.meter
        self._catalogs = Catalogs(settings, proxy.targets, proxy.filters.callers)
        models = ModelRouter(proxy, self._catalogs.cooldowns)
        responses = StoredResponses(proxy.targets, load_response_keys(settings, random_key))
        self.calls = CallMeter(settings, proxy, self._catalogs, responses, models)
        proxy.serve_models(models, self._catalogs.receive)
        proxy.filters.add(Filter("price", self.calls.begin, explain=self._explain))

    def configure(self, settings: Settings) -> None:
        self.calls.configure(settings)
        self._catalogs.configure(settings)

    def _explain(self, recorder: ExplanationRecorder, exchange: Exchange) -> bool:
        """Record the price and, for a catalog, the deployments of its default or first model."""
        if exchange.request.target == BUDGETS_PATH:
            recorder.step("response", "the gateway responds with the caller's remaining budgets")
            recorder.result.update(status=200, outcome="answered")
            return False
        assert exchange.vhost is not None
        access = exchange.vhost.config.access
        catalog = None if access is None else access.catalog
        answer = None if catalog is None else self._catalogs.answer(exchange, catalog)
        if isinstance(answer, FilterAction):
            recorder.step("response", "the gateway answers from the app's catalog")
            recorder.result.update(status=200, outcome="answered")
            return False
        call = answer or self.calls.classify(exchange)
        if isinstance(call, Reason):
            recorder.refuse("price", call, exchange.detail)
            return False
        if call is None:
            return True
        if not explain_body_limit(recorder, exchange, call.terms.max_body):
            return False
        if call.terms.llm is not None:
            exchange.call = call
            if (refusal := check_target(exchange, call)) is not None:
                recorder.refuse("price", refusal, exchange.detail)
                return False
            recorder.depend("price", "the call's model and parameters")
        units = None if call.format is not None else call.units
        recorder.result["cost"] = {"units": units, "budgets": None}
        price = "what it uses, by tokens" if units is None else pluralize(units, "unit")
        recorder.step("price", f"it costs {price}")
        recorder.deferred.append(partial(self._explain_budgets, recorder, exchange, call))
        if catalog is None:
            return True
        model = catalog.default or next(iter(catalog.models), "")
        reason = self._catalogs.choose(exchange, catalog, model)
        if reason is not None:
            recorder.refuse("model", reason)
        elif (first := exchange.deployed) is not None:
            order = dict.fromkeys(entry.deployment_id for entry in (first, *first.others))
            recorder.step("model", f"{model}, for example: {', then '.join(order)}")
        return reason is None

    async def _explain_budgets(
        self, recorder: ExplanationRecorder, exchange: Exchange, call: MeteredCall
    ) -> None:
        """Record the caller's remaining budgets, which are read by charging zero units."""
        result = recorder.result
        if result["outcome"] == "forwarded":
            recorder.step("budget", "charged by the cluster that serves the request")
            return
        budgets = self.calls.budgets(exchange, call).charge(0)
        charged = await self._meter.charge(budgets, for_app=True) if budgets else Charged(())
        reason: Reason | None = Reason.REDIS_UNAVAILABLE
        if isinstance(charged, Charged):
            reason, units = None, result["cost"]["units"] or 1
            result["cost"]["budgets"] = []
            for budget, left in zip(budgets, charged.left, strict=True):
                name = budget.key[0]
                result["cost"]["budgets"].append({"name": name, **asdict(left)})
                recorder.step("budget", f"{name}: {left.remaining:,} of {left.limit:,} are left")
                if left.remaining < units:
                    too_small = left.limit < units
                    reason = Reason.OVER_BUDGET if too_small else reason or Reason.RATE_LIMITED
        if reason is not None and result["outcome"] == "served":
            result["attempts"] = []
            recorder.refuse("budget", reason)


def load_response_keys(settings: Settings, random_key: bytes) -> ResponseKeys:
    """Return the keys that sign the ids of stored responses.

    They are derived from the encryption keys, which outlast a rotation of the cluster's key.
    A gateway without any key file uses `random_key`, so its ids are valid until it restarts.

    Raises:
        keyfile.KeyFileError: a key file cannot be read.
    """
    identities = [keyfile.load(path) for path in key_files(settings)]
    if not identities and (identity := load_gateway_identity(settings)) is not None:
        identities = [identity]
    return ResponseKeys([entry.secret(_PURPOSE) for entry in identities] or [random_key])
