"""The API for webhooks."""

import base64
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.base.permissions import DEFAULT_TENANT, Permission
from smartgw.control.api.models import Id, Model, Page, StoredObject, checked_by, page_of
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import DELETED, Records, require_encryptor, store_of
from smartgw.control.api.responses import (
    BadBody,
    parameter,
    require_permission,
    resolve_tenant,
)
from smartgw.control.context import Context
from smartgw.control.event_source import EventSource
from smartgw.features.webhooks.queue import Queue, WebhookDelivery, queue_bucket
from smartgw.features.webhooks.records import WEBHOOKS, Webhook, origin_of, webhook_key
from smartgw.features.webhooks.sender import check_ip_in_url
from smartgw.state.config_state import ConfigState
from smartgw.state.jetstream import JetStreamError
from smartgw_hosts.nats_client.client import NatsUnavailable
from smartgw_hosts.protocol.ids import check_id

_PATH: Final = "/api/v3/webhooks"
_ITEM_PATH: Final = f"{_PATH}/{{webhook_id}}"
_SECRET_BYTES: Final = 32


class WebhookWrite(Model):
    """An endpoint, and the events that it receives."""

    url: Annotated[str, Field(max_length=2_000), checked_by(origin_of)] = Field(
        examples=["https://backend.example.com/hooks"]
    )
    events: list[str] = Field(
        default=[],
        max_length=50,
        examples=[["domain.live", "problem"]],
        description="Event types, or groups such as `domain`. Empty for all events.",
    )
    tenant: Id | None = Field(
        default=None,
        examples=["acme"],
        description=(
            "The tenant whose events are sent. Defaults to the token's tenant. With a platform "
            "token, null selects the events of the whole installation."
        ),
    )


class WebhookResource(WebhookWrite, StoredObject):
    """A webhook, without its secret."""

    id: Id = Field(examples=["wh_5f0c1e2d3b4a5968"])
    created_by: str = Field(examples=["operator"])
    delivery: WebhookDelivery | None = Field(
        default=None, description="Omitted on creation, and while NATS is unavailable."
    )


class CreatedWebhook(WebhookResource):
    """A new webhook."""

    secret: str = Field(description="The signing secret, which begins with `whsec_`.", repr=False)


class WebhooksApi(Endpoints, tag="webhooks"):
    """The webhooks of tenants and of the platform."""

    def __init__(self, context: Context, sources: Sequence[EventSource]) -> None:
        self._context = context
        self._sources = sources
        self._records = Records(context, WEBHOOKS.prefix, "webhook", _webhook_json)

    @endpoint(
        "GET", _PATH, page_of(WebhookResource, "webhooks"), query=Page, scope=OperationScope.TENANTS
    )
    async def list_webhooks(self, call: ApiRequest) -> Reply:
        """List webhooks.

        A tenant sees only its own webhooks.
        """
        reply = self._records.page(call, "webhooks")
        await self._add_delivery(reply.body["webhooks"])
        return reply

    @endpoint(
        "POST",
        _PATH,
        ResponseSpec(201, "The webhook, including its secret.", CreatedWebhook),
        ResponseSpec(409, "The gateway has no encryption key."),
        scope=OperationScope.TENANTS,
    )
    async def create_webhook(self, call: ApiRequest, body: WebhookWrite) -> Reply:
        """Create a webhook.

        The endpoint first receives the current state of each domain and problem, and then their
        changes. The secret is returned only in this response. Also requires the `read` permission.
        """
        tenant = body.tenant
        if not call.can_access(None):
            tenant = resolve_tenant(call.service.permissions, tenant) or DEFAULT_TENANT
        call.allow(tenant)
        require_permission(call.service.permissions, Permission.READ)
        webhook_id = f"wh_{secrets.token_hex(8)}"
        secret = secrets.token_bytes(_SECRET_BYTES)
        webhook = Webhook(
            id=webhook_id,
            tenant=tenant,
            url=body.url,
            events=tuple(body.events),
            sealed=require_encryptor(self._context.settings).seal(webhook_key(webhook_id), secret),
            creator=call.service.creator,
        )
        self._validate(call, webhook)
        reply = await self._records.put(call, webhook, {"webhook": webhook_id})
        shown = f"whsec_{base64.b64encode(secret).decode()}"
        return replace(reply, body={**reply.body, "secret": shown})

    @endpoint("GET", _ITEM_PATH, WebhookResource, scope=OperationScope.TENANTS)
    async def read_webhook(self, call: ApiRequest) -> Reply:
        """Get a webhook.

        `delivery` shows how many events are waiting, and why.
        """
        webhook_id = _webhook_id(call)
        reply = self._records.read(call, webhook_key(webhook_id), webhook_id)
        await self._add_delivery([reply.body])
        return Reply(reply.body)

    @endpoint("DELETE", _ITEM_PATH, DELETED, versioned=True, scope=OperationScope.TENANTS)
    async def delete_webhook(self, call: ApiRequest) -> Reply:
        """Delete a webhook.

        Its undelivered events are discarded.
        """
        webhook_id = _webhook_id(call)
        return await self._records.delete(call, webhook_key(webhook_id), {"webhook": webhook_id})

    def _validate(self, call: ApiRequest, webhook: Webhook) -> None:
        sources = self._sources
        types = [name for source in sources for name in source.types]
        known = [*dict.fromkeys(name for each in types for name in (each.partition(".")[0], each))]
        for index, name in enumerate(webhook.events):
            if name not in known:
                raise BadBody((f"/events/{index}", f"must be one of {', '.join(known)}"))
        if not origin_of(webhook.url).https and not call.can_access(None):
            raise BadBody(("/url", "must use https; only the operator can add a plain HTTP URL"))
        try:
            check_ip_in_url(self._context, webhook)
        except ValueError as refusal:
            advice = "use a public https URL, or an address in an allowed network"
            raise BadBody(("/url", f"{refusal}; {advice}")) from None

    async def _add_delivery(self, rows: Sequence[dict[str, Any]]) -> None:
        if not rows:
            return
        bucket = queue_bucket(store_of(self._context).requests, self._context.settings.state.bucket)
        with suppress(NatsUnavailable, JetStreamError):
            for row in rows:
                row["delivery"] = (await Queue(bucket, row["id"]).summary()).model_dump()


def _webhook_id(call: ApiRequest) -> str:
    return parameter(partial(check_id, "webhook_id"), call.path["webhook_id"], "webhook_id")


def _webhook_json(_: ConfigState, webhook: Webhook) -> dict[str, Any]:
    return {
        "id": webhook.id,
        "url": webhook.url,
        "events": list(webhook.events),
        "tenant": webhook.tenant,
        "created_by": webhook.creator.name,
    }
