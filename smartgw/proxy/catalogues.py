"""Finds the deployment that serves a call of a catalogue (contract 13.16 to 13.19)."""

import json
import random
import secrets
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Final, Protocol
from urllib.parse import quote, unquote, unquote_to_bytes

from smartgw.callers.consumer import Consumer, may_ask
from smartgw.callers.terms import LLM_GAP, LlmTerms
from smartgw.errors import MAX_NAMED, Reason, quoted_names
from smartgw.models.catalogue import Catalogue, Deployment, Standing, choose, draw_all, listed
from smartgw.models.salts import salts_of
from smartgw.routing.clusters import ClusterView
from smartgw.routing.forward_tokens import ForwardToken
from smartgw.routing.policy import AppState
from smartgw.routing.snapshot import Snapshot
from smartgw.rules.routed import DeployedCall, PluginAnswer, Routed
from smartgw.transport.exchange import Exchange, FilterAction
from smartgw.transport.upstream.pool import Pools
from smartgw_hosts.guard import DEPLOYMENT_FIELD
from smartgw_hosts.http.heads import RequestHead
from smartgw_hosts.protocol.identity import SEED_BYTES, Identity
from smartgw_hosts.protocol.ids import check_id

if TYPE_CHECKING:
    from smartgw.config.load import Settings

_MODELS: Final = b"/v1/models"
_JSON: Final = (b"Content-Type: application/json",)


class Routes(Protocol):
    """What the router knows: see there."""

    snapshot: Snapshot
    view: ClusterView
    pools: Pools


class Catalogues:
    """Chooses deployments for the calls of this process.

    Attributes:
        identity: the cluster's, by which it makes the salts.
    """

    def __init__(self, settings: "Settings", router: Routes) -> None:
        self._router = router
        self.identity: Identity | None = None
        # Without the cluster's, salts differ between processes, but still keep tenants apart.
        self._process_identity = Identity.from_seed(secrets.token_bytes(SEED_BYTES))
        self.configure(settings)

    def configure(self, settings: "Settings") -> None:
        """Apply settings to new requests."""
        names = settings.proxy.cache_salt_field, settings.proxy.media_salt_field
        self._salt_names = tuple(name.encode() for name in names)

    def answer(self, exchange: Exchange, catalogue: Catalogue) -> Reason | FilterAction | None:
        """Answer a request for the models of a catalogue. Return None for any other request.

        It makes no difference whether hosts are up.
        """
        request, vhost = exchange.request, exchange.vhost
        assert vhost is not None
        path = request.target.partition(b"?")[0]
        if request.method not in (b"GET", b"HEAD") or not path.startswith(_MODELS):
            return None
        app_id, rest = vhost.app_id, path[len(_MODELS) :]
        found: object
        if not rest:
            names = _allowed(catalogue, exchange.consumer)
            found = {"object": "list", "data": [listed(app_id, name) for name in names]}
        elif rest[:1] != b"/":
            return None
        else:
            name = unquote_to_bytes(rest[1:]).decode(errors="replace")
            if name not in catalogue.models or not may_ask(exchange.consumer, name):
                exchange.detail = _available(catalogue, exchange.consumer)
                return Reason.MODEL_NOT_FOUND
            found = listed(app_id, name)
        routed = exchange.routed = exchange.routed or Routed(None, ())
        body = json.dumps(found, ensure_ascii=False).encode() + b"\n"
        routed.answer = PluginAnswer(200, _JSON, body)
        return FilterAction.REPLY

    def choose(self, exchange: Exchange, catalogue: Catalogue, model: str) -> Reason | None:
        """Choose the deployment for a call of a model. Return why there is none, or None."""
        routed = exchange.routed = exchange.routed or Routed(None, ())
        if routed.deployed is not None:  # a peer has chosen
            routed.deployed.model = model
            return None
        if model not in catalogue.models:
            exchange.detail = _available(catalogue, exchange.consumer)
        found = choose(catalogue, model, self._standing, random.random())
        if isinstance(found, Reason):
            drawn = draw_all(self._elsewhere(catalogue.models.get(model, ())), random.random)
            if not drawn:
                return found
        else:
            drawn = [found]
        assert exchange.vhost is not None
        app_id = exchange.vhost.app_id
        salts = salts_of(self.identity or self._process_identity, app_id)
        first, *others = [self._deployed(app_id, model, one, salts) for one in drawn]
        routed.deployed, first.others = first, others
        return None

    def pin(self, exchange: Exchange, model: str, deployment: Deployment) -> Reason | None:
        """Give a call to this deployment and no other. Return why that is impossible, or None."""
        app = self._router.snapshot.app(deployment.app_id)
        if app is None or app.policy.state is not AppState.ACTIVE:
            return Reason.NO_UPSTREAM
        assert exchange.vhost is not None
        app_id = exchange.vhost.app_id
        salts = () if self.identity is None else salts_of(self.identity, app_id)
        routed = exchange.routed = exchange.routed or Routed(None, ())
        routed.deployed = self._deployed(app_id, model, deployment, salts)
        return None

    def terms_for(self, exchange: Exchange, terms: LlmTerms) -> LlmTerms:
        """Return the terms of a call. The deployment's app may name the model that hosts know."""
        assert exchange.routed is not None
        assert exchange.routed.deployed is not None
        app = self._router.snapshot.app(exchange.routed.deployed.app_id)
        named = None if app is None or app.policy.terms is None else app.policy.terms.llm
        model = None if named is None else named.model
        # A call for the default names none, and a host's own default may be another tenant's.
        return replace(terms, model=model or terms.model or exchange.routed.deployed.model)

    def receive(self, exchange: Exchange, mark: ForwardToken, told: bytes) -> None:
        """Take over the choice of the peer that has forwarded a call.

        `told` is the value of `x-smartgw-deployment`: its id, two salts and the catalogue.
        """
        deployment_id, *words = told.decode("latin-1").split(" ")
        deployment = Deployment(check_id("deployment", deployment_id), mark.app_id)
        catalogue_id = unquote(words[2]) if len(words) > 2 else ""
        exchange.gap = exchange.gap or LLM_GAP
        exchange.routed = Routed(None, ())
        exchange.routed.deployed = self._deployed(catalogue_id, "", deployment, words[:2])

    def _deployed(
        self, catalogue_id: str, model: str, deployment: Deployment, salts: Sequence[str]
    ) -> DeployedCall:
        field = b"%b: %b" % (DEPLOYMENT_FIELD, deployment.deployment_id.encode())
        values = [salt.encode() for salt in salts]
        lines = [b"%b: %b" % pair for pair in zip(self._salt_names, values, strict=False)]
        link_line = b" ".join((field, *values, quote(catalogue_id).encode()))
        deployed = DeployedCall(
            *(catalogue_id, model, deployment.app_id, deployment.deployment_id),
            *([field, *lines], link_line),
        )
        deployed.cache_salt = salts[0] if salts else ""
        return deployed

    def _standing(self, app_id: str) -> Standing:
        vhost, link = self._router.snapshot.app(app_id), self._router.pools.link
        if vhost is None or vhost.policy.state is not AppState.ACTIVE:
            return Standing.AWAY
        full = False
        for host in vhost.hosts:
            pool = link(host)
            if not pool.is_out():
                return Standing.SERVING
            full = full or not pool.fault
        return Standing.FULL if full else Standing.AWAY

    def _elsewhere(self, deployments: Sequence[Deployment]) -> list[Deployment]:
        """Return the deployments that hosts of other clusters may serve."""
        view, apps = self._router.view, self._router.snapshot
        if not view.peers or not view.failover:
            return []
        known = [(one, apps.app(one.app_id)) for one in deployments if one.weight]
        return [
            one
            for one, vhost in known
            if vhost is not None and vhost.policy.state is AppState.ACTIVE
        ]


def _allowed(catalogue: Catalogue, consumer: Consumer | None) -> Iterator[str]:
    return (name for name in catalogue.models if may_ask(consumer, name))


def _available(catalogue: Catalogue, consumer: Consumer | None) -> str:
    """Return the error detail for an unknown model. It is the same for every name (13.16)."""
    names = list(islice(_allowed(catalogue, consumer), MAX_NAMED + 1))
    if not names:
        return "no models are available to this caller"
    return f"choose one of {quoted_names(names)} (see GET /v1/models)"


def content_type(request: RequestHead) -> bytes:
    """Return the Content-Type of a call."""
    pairs = [line.partition(b":") for line in request.lines]
    return b", ".join(value for name, _, value in pairs if name.lower() == b"content-type")
