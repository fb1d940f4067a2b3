"""Binds each stored response, item and thread to its owner and to the host that stores it.

The cluster whose host creates a response signs its id. A call with such an id is pinned to that
host, and that cluster verifies the owner. A gateway that only forwards the call changes nothing.
"""

import re
from typing import Final, cast

from smartgw.base.errors import Reason
from smartgw.features.models.data.body_reader import BadCall, Mention, pointer_to
from smartgw.features.models.data.call import MeteredCall, call_of
from smartgw.features.models.data.held_body import MISSING, HeldBody
from smartgw.features.models.data.layouts import (
    COMPARED_ID,
    ITEM_ID,
    MODEL_NAME,
    STORED_ID,
    STORED_ITEM_ID,
)
from smartgw.features.models.data.operations import EventStyle
from smartgw.features.models.data.provider_fields import THREAD_FIELDS
from smartgw.features.models.data.response_ids import (
    MESSAGE_IDS,
    NO_CLUSTER,
    RESPONSE_AND_ITEM_IDS,
    RESPONSE_IDS,
    Home,
    IdRewriter,
    ResponseKeys,
    StoredCall,
    parse_id,
    tag_of,
)
from smartgw.features.models.data.usage import is_event_stream
from smartgw.proxy.sticky import host_token
from smartgw.proxy.targets import Targets
from smartgw.routing.model_catalog import Deployment, ModelCatalog
from smartgw.transport.exchange import Exchange
from smartgw.transport.headers import first_value, make_chunked
from smartgw.transport.upstream.host_pool import HostPool
from smartgw_hosts.http.heads import ResponseHead

# Rules may change the start of a path, so only its end identifies the operation.
_BY_ID: Final = re.compile(rb"/responses/([^/]+)(?:/cancel|/input_items)?\Z")
_PREVIOUS: Final = "previous_response_id"
_UNSUPPORTED: Final = {
    "conversation": "conversations are not supported because the gateway cannot verify their "
    "owner; use previous_response_id",
    # vLLM stores the response under this id, which would replace another caller's response.
    "request_id": "request_id is not supported because the host must choose the response id",
}
_ITEM_REFERENCE: Final = (
    "input refers to a stored item by an id that the gateway did not issue to this caller; "
    'send the complete item, which clients do if you set "store": false (for a reasoning item, '
    'also set include=["reasoning.encrypted_content"])'
)
_UNKNOWN_KEY: Final = (
    "the id was signed with a key that this gateway does not have; all gateways of a cluster "
    "need the same encryption.key_file or identity.seed_file"
)


def stored_call_of(call: MeteredCall, method: bytes, target: bytes) -> StoredCall | None:
    """Return the state for a call of the Responses API, or None for any other call."""
    if call.format is not None:
        return StoredCall() if call.format.style is EventStyle.RESPONSES else None
    path = target.partition(b"?")[0]
    found = _BY_ID.search(path)
    if found is None:
        return None
    if method == b"POST" and not path.endswith(b"/cancel"):
        # An operation from `llm.paths`, such as /v1/responses/compact, has the id in its body.
        return StoredCall()
    # Only output items are signed, because a caller can give an input item someone else's id.
    return StoredCall(RESPONSE_AND_ITEM_IDS, in_path=True, client_id=found[1].decode("latin-1"))


def stored_call_for_body(call: MeteredCall, body: HeldBody) -> StoredCall | None:
    """Return the state for a call whose path has no id, or None if it needs none.

    Raises:
        BadCall: the body refers to stored state in a way that cannot be verified.
    """
    if call.stored is None:
        if (
            body.present(THREAD_FIELDS)
            and call.format is not None
            and call.format.name == "messages"
        ):
            return StoredCall(MESSAGE_IDS)
        has_ids = any(mention.kind != MODEL_NAME for mention in body.mentions)
        return StoredCall(None) if has_ids else None
    for name, message in _UNSUPPORTED.items():
        if body.value(name) not in (MISSING, None):
            raise BadCall(message, f"/{name}")
    if body.has_unsigned_reference:
        raise BadCall(_ITEM_REFERENCE, "/input")
    stores_items = call.format is not None and body.value("store") is not False
    return StoredCall(RESPONSE_AND_ITEM_IDS if stores_items else RESPONSE_IDS)


def deployment_of(catalog: ModelCatalog, model: str, home: Home) -> Deployment | Reason:
    """Return the deployment of a model that reaches `home`, whatever its weight or priority.

    A conversation may continue with another model if the same app serves that model.

    Raises:
        BadCall: the call names another model, which the home does not serve.
    """
    deployments = catalog.models.get(model)
    if deployments is None:
        return Reason.NO_UPSTREAM if model == home.model else Reason.MODEL_NOT_FOUND
    if home.cluster == NO_CLUSTER:
        candidates = [entry for entry in deployments if entry.provider is not None]
    else:
        candidates = [entry for entry in deployments if tag_of(entry.app_id) == home.app]
    for deployment in candidates:
        if tag_of(deployment.deployment_id) == home.deployment:
            return deployment
    if model == home.model:
        return Reason.NO_UPSTREAM
    if not candidates:
        raise BadCall(
            "the previous response is stored on a host that does not serve this model; "
            "use the same model, or send the whole conversation as input",
            f"/{_PREVIOUS}",
        )
    return candidates[0]


class StoredResponses:
    """Verifies the ids in calls, and signs the ids in responses."""

    def __init__(self, targets: Targets, keys: ResponseKeys) -> None:
        self._targets = targets
        self._keys = keys

    def resolve_body(self, exchange: Exchange, stored: StoredCall, body: HeldBody) -> Reason | None:
        """Like `resolve`, for the ids in a body, which are replaced with the host's own.

        Raises:
            BadCall: the body refers to an item that is not the caller's.
        """
        ids = [mention for mention in body.mentions if mention.kind != MODEL_NAME]
        needed = [mention for mention in ids if mention.kind in (STORED_ID, STORED_ITEM_ID)]
        if needed:
            pinned = min(reversed(needed), key=lambda mention: mention.kind != STORED_ID)
            stored.client_id = pinned.text.decode("latin-1")
            reason = self.resolve(exchange, stored)
            if reason is Reason.RESPONSE_NOT_FOUND:
                return _not_found(pinned)
            if reason is not None or stored.peer is not None:
                return reason
        owner = owner_of(exchange)
        for mention in ids:
            parsed = parse_id(mention.text.decode("latin-1"))
            if mention.kind == ITEM_ID:
                # A complete item gives no access to anything, and may go to any cluster.
                if parsed is not None:
                    body.replace(mention, parsed.upstream_id)
            elif parsed is not None and self._keys.verify(owner, parsed):
                body.replace(mention, parsed.upstream_id)
            elif mention.kind == COMPARED_ID:
                body.replace(mention, None)  # the answer does not depend on it
            else:
                return _not_found(mention)
        return None

    def resolve(self, exchange: Exchange, stored: StoredCall) -> Reason | None:
        """Pin a call to the host that stores `client_id`. Return a rejection reason or None."""
        parsed = parse_id(stored.client_id)
        if parsed is None:
            return Reason.RESPONSE_NOT_FOUND
        view = self._targets.view
        home = parsed.home
        is_local = home.cluster in (NO_CLUSTER, tag_of(view.own_id))
        if not is_local and exchange.forward_token is None:
            stored.peer = next((name for name in view.peers if tag_of(name) == home.cluster), None)
        if stored.peer is None:
            if not self._keys.verify(owner_of(exchange), parsed):
                if is_local and not self._keys.has_key(parsed.key_id):
                    exchange.detail = _UNKNOWN_KEY
                return Reason.RESPONSE_NOT_FOUND
            if not is_local:
                return Reason.RESPONSE_UNAVAILABLE
            stored.upstream_id = parsed.upstream_id
        stored.home = home
        call_of(exchange).pinned_host = home.host
        return None

    def sign(
        self, exchange: Exchange, stored: StoredCall, head: ResponseHead, *, done: bool
    ) -> None:
        """Start rewriting the IDs in a local host's response. `done` means the body is complete."""
        has_body = exchange.request.method != b"HEAD" and head.status != 204
        if stored.signs is None or not has_body or not 200 <= head.status < 300:
            return
        owner = owner_of(exchange)
        home = self._answering_host(exchange)

        def replace(upstream_id: str, is_item: bool) -> str:
            if upstream_id == stored.upstream_id:
                return stored.client_id
            return self._keys.sign(owner, home, upstream_id, is_item=is_item)

        streamed = is_event_stream(first_value(head.lines, b"content-type"), EventStyle.RESPONSES)
        stored.rewriter = IdRewriter(replace, stored.signs, streamed=streamed)
        if not done and head.length >= 0:
            make_chunked(head)

    def _answering_host(self, exchange: Exchange) -> Home:
        vhost = exchange.target
        assert vhost is not None
        host = cast("HostPool", exchange.pool)
        deployed = exchange.deployed
        return Home(
            cluster=NO_CLUSTER if vhost.external else tag_of(self._targets.view.own_id),
            app=tag_of(vhost.app_id),
            deployment=tag_of("" if deployed is None else deployed.deployment_id),
            host=host_token(vhost.app_id, host.host_id, host.key),
            model="" if deployed is None else deployed.model,
        )


def _not_found(mention: Mention) -> Reason:
    """Return the reason for an id that is not the caller's. Raises BadCall for an item's id."""
    if mention.kind == STORED_ITEM_ID:
        raise BadCall(_ITEM_REFERENCE, pointer_to(mention.field))
    return Reason.RESPONSE_NOT_FOUND


def owner_of(exchange: Exchange) -> tuple[str, ...]:
    """Return the called app and the caller. The client address is omitted because it can change."""
    vhost = exchange.vhost
    assert vhost is not None
    consumer = exchange.consumer
    caller = () if consumer is None else (consumer.kind.value, consumer.issuer, consumer.name)
    return vhost.tenant, vhost.app_id, *caller
