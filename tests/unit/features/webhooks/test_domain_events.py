"""When domains are observed, and what they report while their app has no hosts."""

from unittest.mock import Mock

from smartgw.control.live_status import LiveState, Status
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.webhooks.sources import HOST_OUTAGE_SECONDS, DomainEvents
from smartgw.telemetry.status_reasons import StatusReason

CLAIM = DomainClaim(
    "shop.example", "shop", "a" * 32, ClaimState.ACTIVE, mapped=True, since=0, requested_at=0
)


async def test_an_outage_of_hosts_is_reported_once_after_a_delay() -> None:
    context = Mock()
    context.state.listed_records.return_value = [CLAIM]
    context.extensions.statuses.app.return_value.since = 0
    now = 0.0
    source = DomainEvents(context, lambda: now).source

    async def observe(reason: StatusReason) -> tuple[str | None, str]:
        status = Status(state=LiveState.DOWN, reason=reason, message="", since=now)
        context.extensions.statuses.hostname.return_value = status
        observation = await anext(source.observe({None}))
        return observation.state, observation.reason

    version = source.version()
    assert await observe("wrong_address") == ("down", "wrong_address")
    assert await observe("hosts_unreachable") == (None, "")
    assert source.version() == version

    now = HOST_OUTAGE_SECONDS
    assert source.version() != version
    assert await observe("hosts_unreachable") == await observe("no_hosts") == ("down", "hosts")
    assert source.version() == source.version()
