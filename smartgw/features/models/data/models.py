"""Selects the deployment that serves a call to a catalog."""

import json
import os
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Final
from urllib.parse import quote, unquote

from smartgw.base.errors import Reason
from smartgw.base.wording import summarize_names
from smartgw.features.models.data import ollama
from smartgw.features.models.data.fallback import CooldownKey, Cooldowns
from smartgw.features.models.data.model_list import retrieved_model
from smartgw.features.models.data.providers import key_line
from smartgw.features.models.data.salts import salts_of
from smartgw.proxy.auth.filter import Authenticator
from smartgw.proxy.targets import Targets
from smartgw.proxy.upstreams import is_guarded, skips_policy
from smartgw.routing.access_config import LLM_IDLE_TIMEOUT, AppAccessConfig, LlmConfig
from smartgw.routing.app_config import AppState
from smartgw.routing.clusters.forward_tokens import ForwardToken
from smartgw.routing.consumer import Consumer, may_use_model
from smartgw.routing.model_catalog import (
    ANY_MODEL,
    AppAvailability,
    Deployment,
    DeploymentCandidate,
    ModelCatalog,
    ModelProvider,
    candidates,
    find_price,
    model_list_entry,
)
from smartgw.routing.rules.routed import DeployedCall, PluginAnswer, Routed
from smartgw.routing.snapshot import VirtualHost
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_encryptor, load_gateway_identity
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import FilterAction
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.protocol.headers import DEPLOYMENT_HEADER
from smartgw_hosts.protocol.identity import SEED_BYTES, Identity
from smartgw_hosts.protocol.ids import check_id

_MAX_CACHED_KEYS: Final = 1_024
_JSON: Final = (b"Content-Type: application/json",)


class Catalogs:
    """Chooses deployments for the calls of this process.

    Attributes:
        cooldowns: the model servers that calls avoid for now.
    """

    def __init__(self, settings: Settings, targets: Targets, callers: Authenticator) -> None:
        self._targets = targets
        self._callers = callers
        self.cooldowns = Cooldowns()
        self._key_line = lru_cache(_MAX_CACHED_KEYS)(partial(key_line, load_encryptor(settings)))
        # Without a cluster key, salts differ between processes but still isolate tenants.
        self._identity = load_gateway_identity(settings) or Identity.from_seed(
            os.urandom(SEED_BYTES)
        )
        self.configure(settings)

    def configure(self, settings: Settings) -> None:
        """Apply settings to new requests."""
        names = settings.proxy.cache_salt_header, settings.proxy.media_salt_header
        self._salt_names = tuple(name.encode() for name in names)

    def answer(self, exchange: Exchange, catalog: ModelCatalog) -> Reason | FilterAction | None:
        """Serve a request for a catalog's models. Return None for any other request.

        Models are listed whether or not their hosts are up.
        """
        request, vhost = exchange.request, exchange.vhost
        assert vhost is not None
        path = request.target.partition(b"?")[0]
        if request.method not in (b"GET", b"HEAD"):
            return None
        app_id = vhost.app_id
        found: object
        if path == b"/api/tags":
            found = ollama.tags(_allowed_models(catalog, exchange.consumer))
        elif path == b"/api/version" or (path == b"/" and request.method == b"HEAD"):
            found = {"version": ollama.API_VERSION}
        elif path == b"/v1/models":
            names = _allowed_models(catalog, exchange.consumer)
            found = {"object": "list", "data": [model_list_entry(app_id, name) for name in names]}
        elif (model := retrieved_model(request.method, path)) is None:
            return None
        elif model in catalog.models and may_use_model(exchange.consumer, model):
            found = model_list_entry(app_id, model)
        else:
            exchange.detail = _describe_available_models(catalog, exchange.consumer)
            return Reason.MODEL_NOT_FOUND
        routed = exchange.routed = exchange.routed or Routed(None, ())
        body = json.dumps(found, ensure_ascii=False).encode() + b"\n"
        routed.answer = PluginAnswer(200, _JSON, body)
        return FilterAction.REPLY

    def choose(self, exchange: Exchange, catalog: ModelCatalog, model: str) -> Reason | None:
        """Choose the deployment for a model call. Return the reason on failure, otherwise None."""
        routed = exchange.routed = exchange.routed or Routed(None, ())
        if routed.deployed is not None:  # already chosen by a peer
            routed.deployed.model = model
            return None
        deployments = catalog.models.get(model)
        if deployments is None:
            exchange.detail = _describe_available_models(catalog, exchange.consumer)
            return Reason.MODEL_NOT_FOUND
        view = self._targets.view
        assert exchange.vhost is not None
        refusals = [self._refusal(exchange, deployment) for deployment in deployments]
        if any(refusals):
            pairs = zip(deployments, refusals, strict=True)
            deployments = tuple(deployment for deployment, refusal in pairs if refusal is None)
            if not deployments:
                return refusals[0]
        standings = self._standings(exchange.vhost, deployments)
        peers = bool(view.peers) and view.failover
        order = candidates(deployments, standings, random.random, peers=peers)
        if not order:
            if AppAvailability.FULL in standings.values():
                return Reason.SATURATED
            # The router decides whether the call waits for a host that is restarting.
            order = [
                DeploymentCandidate(deployment, remote=False)
                for deployment in sorted(deployments, key=lambda entry: entry.priority)
                if deployment.deployment_id in standings
            ]
        if not order:
            return Reason.NO_UPSTREAM
        first, *others = self._postpone_cooling(exchange.vhost, model, exchange.caller, order)
        first.others = others
        routed.deployed = first
        return None

    def _refusal(self, exchange: Exchange, deployment: Deployment) -> Reason | None:
        """Return why the guards of a deployment's app refuse a call, or None."""
        assert exchange.vhost is not None
        if self._is_restricted_since(deployment):
            return Reason.ACCESS_POLICY_STALE
        is_app = deployment.provider is None
        app = self._targets.snapshot.app(deployment.app_id) if is_app else None
        if app is None or not is_guarded(app) or skips_policy(exchange.vhost, app):
            return None  # with another policy, the deployment is unavailable to every call
        refusal = self._targets.guards.refusal(exchange, app)
        return None if refusal is None else refusal.reason

    def _is_restricted_since(self, deployment: Deployment) -> bool:
        """Return whether this gateway has missed a change that restricts a deployment's app."""
        missed = self._callers.stale
        return (
            missed is not None
            and deployment.provider is None
            and missed.restricts(deployment.app_id)
        )

    def pin(self, exchange: Exchange, model: str, deployment: Deployment) -> Reason | None:
        """Pin a call to a deployment. Return the reason on failure, otherwise None."""
        catalog = exchange.vhost
        assert catalog is not None
        if self._is_restricted_since(deployment):
            return Reason.ACCESS_POLICY_STALE
        if self._target(catalog, deployment) is None:
            return Reason.NO_UPSTREAM
        routed = exchange.routed = exchange.routed or Routed(None, ())
        routed.deployed = self._attempt(catalog, model, deployment)
        return None

    def _postpone_cooling(
        self, catalog: VirtualHost, model: str, caller: str, order: Sequence[DeploymentCandidate]
    ) -> list[DeployedCall]:
        """Return the attempts for these candidates, with servers that are cooling down last."""
        now = self._targets.pools.loop.time()
        ready: list[DeployedCall] = []
        last_resort: list[DeployedCall] = []

        def attempt(candidate: DeploymentCandidate, skipped: frozenset[str]) -> DeployedCall:
            deployed = self._attempt(catalog, model, candidate.deployment)
            deployed.local = not candidate.remote
            deployed.remote = candidate.remote
            deployed.skipped = skipped
            return deployed

        for candidate in order:
            deployment = candidate.deployment
            key = CooldownKey(
                catalog.app_id, model, deployment.deployment_id, candidate.remote, caller
            )
            cooling = self.cooldowns.active(key, now)
            others = self._servers(catalog, candidate) - cooling if cooling else frozenset()
            if others or not cooling:
                ready.append(attempt(candidate, skipped=cooling))
            if cooling:
                last_resort.append(attempt(candidate, skipped=others))
        return ready + last_resort

    def _servers(self, catalog: VirtualHost, candidate: DeploymentCandidate) -> frozenset[str]:
        """Return the ids of a candidate's hosts or peer clusters."""
        if candidate.remote:
            return frozenset(self._targets.view.peers)
        target = self._target(catalog, candidate.deployment)
        return frozenset(() if target is None else (host.host_id for host in target.hosts))

    def _target(self, catalog: VirtualHost, deployment: Deployment) -> VirtualHost | None:
        """Return a deployment's local hosts or its URL, or None if the catalog cannot use it."""
        if (provider := deployment.provider) is not None:
            is_locked = provider.secret is not None and not self._key_lines(catalog, provider)
            return None if is_locked else catalog.for_upstream(provider.upstream)
        app = self._targets.snapshot.app(deployment.app_id)
        if app is None or skips_policy(catalog, app) or app.config.state is not AppState.ACTIVE:
            return None
        return app.for_deployment(deployment.deployment_id)

    def _key_lines(self, catalog: VirtualHost, provider: ModelProvider) -> list[bytes]:
        secret = (catalog.config.provider_secrets or {}).get(provider.secret or "")
        line = None if secret is None else self._key_line(secret, provider.header)
        return [] if line is None else [line]

    def policy_for(self, exchange: Exchange, catalog: ModelCatalog, terms: LlmConfig) -> LlmConfig:
        """Return the settings for a call's current deployment.

        Each setting is taken from the deployment, its app or the catalog, in that order.
        """
        deployed = exchange.deployed
        assert deployed is not None
        app_id = deployed.app_id if deployed.provider is None else ""
        for entry in catalog.models.get(deployed.model, ()):
            if entry.deployment_id == deployed.deployment_id and entry.app_id == app_id:
                return self._policy(terms, deployed.model, app_id, entry.overrides)
        return self._policy(terms, deployed.model, app_id, {})

    def _policy(
        self, terms: LlmConfig, model: str, app_id: str, overrides: Mapping[str, Any]
    ) -> LlmConfig:
        # Always send a model name, because a host's default model may belong to another tenant.
        terms = replace(terms, model=terms.model or model)
        app = self._targets.snapshot.app(app_id) if app_id else None
        llm = None if app is None or app.config.access is None else app.config.access.llm
        if llm is not None:
            # Only the catalog decides which operations its callers can reach.
            settings = {name: getattr(llm, name) for name in llm.explicit if name != "paths"}
            terms = _override(terms, settings, model)
        return _override(terms, overrides, model)

    def name_at_server(self, exchange: Exchange, access: AppAccessConfig, model: str) -> str | None:
        """Return the name that a call's server has for a further model that the call names.

        Returns None if the caller may not use that model, or if this server does not provide it.
        """
        catalog, terms, deployed = access.catalog, access.llm, exchange.deployed
        assert terms is not None
        if not may_use_model(exchange.consumer, model):
            return None
        if catalog is None:
            return model
        assert deployed is not None
        for entry in catalog.models.get(model, ()):
            if entry.provider is None:
                is_same_server = deployed.provider is None and entry.app_id == deployed.app_id
            else:
                url = entry.provider.upstream.urls
                is_same_server = deployed.provider is not None and url == deployed.provider.urls
            if is_same_server and entry.weight:
                return self._policy(terms, model, entry.app_id, entry.overrides).model
        return None

    def may_estimate(self, catalog: ModelCatalog | None, terms: LlmConfig) -> bool:
        """Return whether any deployment that a call may reach estimates interrupted streams."""
        if terms.interrupted == "estimate":
            return True
        for entries in () if catalog is None else catalog.models.values():
            for entry in entries:
                app = self._targets.snapshot.app(entry.app_id) if entry.app_id else None
                llm = None if app is None or app.config.access is None else app.config.access.llm
                inherited = "" if llm is None else llm.interrupted
                if entry.overrides.get("interrupted", inherited) == "estimate":
                    return True
        return False

    def receive(self, exchange: Exchange, mark: ForwardToken, header_value: bytes) -> None:
        """Use the deployment chosen by the peer that forwarded a call.

        `header_value` is the value of `x-smartgw-deployment`: the deployment ID, two salts and the
        catalog.
        """
        deployment_id, *words = header_value.decode("latin-1").split(" ")
        deployment = Deployment(check_id("deployment", deployment_id), mark.app_id)
        catalog_id = unquote(words[2]) if len(words) > 2 else ""
        exchange.idle_timeout = exchange.idle_timeout or LLM_IDLE_TIMEOUT
        exchange.routed = Routed(None, ())
        exchange.routed.deployed = self._deployed_call(catalog_id, "", deployment, words[:2])

    def _attempt(self, catalog: VirtualHost, model: str, deployment: Deployment) -> DeployedCall:
        salts = salts_of(self._identity, catalog.app_id)
        deployed = self._deployed_call(catalog.app_id, model, deployment, salts)
        if (provider := deployment.provider) is not None:
            deployed.app_id = catalog.app_id
            deployed.provider = provider.upstream
            deployed.lines = self._key_lines(catalog, provider)
        return deployed

    def _deployed_call(
        self, catalog_id: str, model: str, deployment: Deployment, salts: Sequence[str]
    ) -> DeployedCall:
        field = b"%b: %b" % (DEPLOYMENT_HEADER, deployment.deployment_id.encode())
        values = [salt.encode() for salt in salts]
        lines = [b"%b: %b" % pair for pair in zip(self._salt_names, values, strict=False)]
        peer_line = b" ".join((field, *values, quote(catalog_id).encode()))
        deployed = DeployedCall(
            catalog_id,
            model,
            deployment.app_id,
            deployment.deployment_id,
            [field, *lines],
            peer_line,
        )
        deployed.cache_salt = salts[0] if salts else ""
        deployed.media_salt = salts[1] if len(salts) > 1 else ""
        return deployed

    def _standings(
        self, catalog: VirtualHost, deployments: Sequence[Deployment]
    ) -> dict[str, AppAvailability]:
        """Return the local availability of each deployment that can receive calls."""
        return {
            entry.deployment_id: self._standing(target, entry.deployment_id)
            for entry in deployments
            if entry.weight and (target := self._target(catalog, entry)) is not None
        }

    def _standing(self, vhost: VirtualHost, deployment_id: str) -> AppAvailability:
        full = False
        for host in vhost.hosts:
            pool = self._targets.pools.pool_for(host)
            if not pool.is_ejected() and not pool.is_busy():
                return AppAvailability.SERVING
            full = full or not pool.last_error
        if full and not vhost.external:
            return AppAvailability.FULL
        peers = self._targets.peers
        if peers is not None and peers.sibling_pool(vhost, deployment_id) is not None:
            return AppAvailability.SERVING
        return AppAvailability.AWAY


def _override(terms: LlmConfig, settings: Mapping[str, Any], model: str) -> LlmConfig:
    """Apply more specific settings. Their prices count only if they cover the model."""
    if not settings:
        return terms
    prices = terms.prices
    for name in (model, settings.get("model", model), ANY_MODEL):
        if (price := find_price(settings.get("prices", ()), name)) is not None:
            prices = ((ANY_MODEL, *price[1:]),)
            break
    changes: dict[str, Any] = {**settings, "prices": prices}
    return replace(terms, **changes)


def _allowed_models(catalog: ModelCatalog, consumer: Consumer | None) -> Iterator[str]:
    return (name for name in catalog.models if may_use_model(consumer, name))


def _describe_available_models(catalog: ModelCatalog, consumer: Consumer | None) -> str:
    """Return the error detail for an unknown model. It is the same for every name."""
    names = list(_allowed_models(catalog, consumer))
    if not names:
        return "no models are available to this caller"
    return f"choose one of {summarize_names(map(repr, names))} (see GET /v1/models)"


def content_type(request: RequestHead) -> bytes:
    """Return the Content-Type of a call."""
    pairs = [line.partition(b":") for line in request.lines]
    return b", ".join(value for name, _, value in pairs if name.lower() == b"content-type")
