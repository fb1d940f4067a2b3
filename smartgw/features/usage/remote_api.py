"""The API operations through which a remote gateway submits usage and reads spending."""

import asyncio
import calendar
import time
from collections.abc import Callable
from datetime import date
from typing import Final
from weakref import WeakValueDictionary

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.control.api.operations import (
    Access,
    ApiRequest,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import loaded_store
from smartgw.control.api.responses import ApiError, BadBody, bad_parameter, unavailable
from smartgw.control.context import Context
from smartgw.features.apps.queries import app_tenant
from smartgw.features.credentials.keys.records import api_key_record_key
from smartgw.features.credentials.remote.api import GATEWAY_PATH, remote_caller
from smartgw.features.credentials.tokens.records import TokenRole, tokens_in
from smartgw.features.usage.formats import (
    MAX_DAYS,
    UsageUnavailable,
    filter_document,
    read_document,
)
from smartgw.features.usage.service import (
    RemoteDocument,
    TooManyDocuments,
    UsageLedger,
    today,
)
from smartgw.features.usage.spending import SpendingTracker
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.telemetry.usage_row import UsageKey

DOCUMENTS_PER_TENANT: Final = 100
DOCUMENTS_PER_GATEWAY: Final = 10
"""Together they limit the documents that a tenant's remote gateways can store for one day."""
_MAX_CLOCK_SKEW: Final = 60
"""Seconds by which a day may be reported early. A later day hides today's spending from budgets."""


class UsageDocumentQuery(Model):
    """Identifies a usage document."""

    day: date = Field(examples=["2027-01-31"], description="The day of the usage, in UTC.")
    run: str = Field(
        pattern="^[0-9a-f]{16}$",
        examples=["0123456789abcdef"],
        description="A random ID that the gateway chooses each time it starts.",
    )
    number: int = Field(
        default=0,
        ge=0,
        lt=1000,
        description="The document's sequence number within this run and day.",
    )


class SpendingQuery(Model):
    """Selects the totals that a remote gateway does not have yet."""

    cursor: str = Field(default="", max_length=64, description="From the previous response.")


class RemoteUsageApi(Endpoints, tag="gateways"):
    """Receives the usage of remote gateways. `ledger` returns this gateway's usage ledger."""

    def __init__(
        self, context: Context, ledger: Callable[[], UsageLedger], spending: SpendingTracker
    ) -> None:
        self._spending = spending
        self._context = context
        self._ledger = ledger
        self._locks = WeakValueDictionary[str, asyncio.Lock]()

    @endpoint(
        "GET",
        f"{GATEWAY_PATH}/spending",
        ResponseSpec(200, "The totals that have changed."),
        access=Access.GATEWAY,
        documented=False,
        stateless=True,
    )
    async def read_spending(self, call: ApiRequest, query: SpendingQuery) -> Reply:
        """Get this month's spending of a remote gateway's tenants."""
        gateway = remote_caller(self._context, call)
        if self._spending.needed.is_set() and not self._spending.is_loaded:
            raise unavailable("this month's usage has not been loaded yet; try again")
        return Reply(dict(self._spending.changes_since(query.cursor, gateway.tenants)))

    @endpoint(
        "POST",
        f"{GATEWAY_PATH}/usage",
        ResponseSpec(204, "The document was stored."),
        ResponseSpec(409, "The tenant has stored too many documents for this day."),
        access=Access.GATEWAY,
        documented=False,
        takes=("application/json",),
        stateless=True,
    )
    async def submit_usage(self, call: ApiRequest, query: UsageDocumentQuery) -> Reply:
        """Submit a remote gateway's usage.

        A document contains running totals and replaces its earlier version, so a retry never counts
        twice. Rows about other tenants or their apps are discarded.
        """
        gateway = remote_caller(self._context, call)
        state = loaded_store(self._context).state
        midnight = calendar.timegm(query.day.timetuple())
        if midnight > time.time() + _MAX_CLOCK_SKEW or (today() - query.day).days > MAX_DAYS:
            raise bad_parameter(
                "day", f"day: must be within the last {MAX_DAYS} days; check the gateway's clock"
            )

        def is_own(row: UsageKey) -> bool:
            # An app that was deleted since the call has no tenant.
            owner = app_tenant(state, row.app_id) or row.tenant
            return row.tenant in gateway.tenants and owner in gateway.tenants

        try:
            content = filter_document(call.body, is_own)
        except ValueError as error:
            raise BadBody(("", f"is not a valid usage document: {error}")) from None
        # A document covers a whole day, so the time of a use is not known.
        used_at = min(midnight, time.time())
        for row, _ in read_document(content):
            key = state.get(api_key_record_key(row.caller), ApiKey)
            if key is not None and key.tenant in gateway.tenants:
                self._context.credential_use.note(key.key_id, used_at)
        # The limit is per tenant, because a tenant can register gateways under ever new names.
        account = gateway.tenants[0]
        registered = tokens_in(state, TokenRole.GATEWAY)
        gateways = sum(other.tenants[:1] == (account,) for other in registered)
        limit = DOCUMENTS_PER_TENANT + DOCUMENTS_PER_GATEWAY * gateways
        document = RemoteDocument(
            day=query.day,
            gateway=gateway.name,
            account=account,
            run=query.run,
            number=query.number,
            content=content,
        )
        try:
            async with self._locks.setdefault(account, asyncio.Lock()):
                await self._ledger().store_remote(document, limit)
        except TooManyDocuments:
            raise ApiError(
                409,
                "too_many_documents",
                f"the remote gateways of tenant {account} have already stored {limit} usage "
                f"documents for {query.day}; check whether one of them keeps restarting",
            ) from None
        except UsageUnavailable as error:
            raise unavailable(f"the usage cannot be stored ({error}); try again") from None
        return Reply(None, 204)
