"""The records of webhooks."""

import re
from dataclasses import dataclass, replace
from typing import Annotated, Final

from smartgw.control.api.models import Id, checked_by
from smartgw.routing.rules.document import UpstreamUrl
from smartgw.state.credentials import StoredCreator
from smartgw.state.kinds import Credential, Kind
from smartgw_hosts.protocol.addresses import split_url

# Strict, so that the HTTP client cannot find a different host than the address checks do.
_PATH: Final = re.compile(r"[\w.~%/:@+=,-]*", re.ASCII)


def origin_of(url: str) -> UpstreamUrl:
    """Return the scheme, host and port of a webhook's URL. Raises ValueError."""
    parts = split_url(url)
    if (
        parts is None
        or not parts.has_valid_port
        or not _PATH.fullmatch(parts.path)
        or ("[" in url and ":" not in parts.host)  # Only an IPv6 address goes in brackets.
    ):
        raise ValueError(
            "must be a URL such as https://example.com/hooks, without a password or query; the "
            "signature authenticates each request"
        )
    return UpstreamUrl(parts.scheme == "https", parts.host, parts.port)


@dataclass(frozen=True, slots=True)
class Webhook:
    """An endpoint that receives events.

    Attributes:
        id: Random, so that a new webhook never inherits a queue.
        tenant: None for the platform, which gets the events of all tenants.
        events: Event types such as `domain.live`, and groups such as `domain`. Empty for all.
        sealed: The encrypted signing secret.
    """

    id: Id
    tenant: Id | None
    url: Annotated[str, checked_by(origin_of)]
    events: tuple[str, ...]
    sealed: str
    creator: StoredCreator

    @property
    def key(self) -> str:
        return webhook_key(self.id)

    def wants(self, event_type: str) -> bool:
        group = event_type.partition(".")[0]
        return not self.events or event_type in self.events or group in self.events


def webhook_key(webhook_id: str) -> str:
    return f"webhooks.{webhook_id}"


def _tenants(webhook: Webhook) -> tuple[str, ...]:
    return () if webhook.tenant is None else (webhook.tenant,)


def _credential(webhook: Webhook) -> Credential:
    """A webhook gives lasting access to events, so it must end with its tenant as a token does."""
    return Credential(
        kind="webhook",
        id=webhook.id,
        name=webhook.id,
        creator=webhook.creator,
        expires=None,
        tenants=_tenants(webhook),
        tracks_use=False,
    )


WEBHOOKS: Final = Kind(
    prefix="webhooks",
    model=Webhook,
    key=lambda webhook: webhook.key,
    describe="webhook {}".format,
    tenants=_tenants,
    quota="webhooks",
    listed=lambda _: True,
    history="none",
    versioned=False,  # remote gateways send no events, so their bundles need no signing secrets
    credential=_credential,
    map_secrets=lambda record, mapper: replace(record, sealed=mapper(record.key, record.sealed)),
)
