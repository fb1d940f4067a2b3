"""Sends events as Standard Webhooks requests (https://www.standardwebhooks.com)."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from http import HTTPStatus
from ipaddress import ip_network
from typing import Final
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

import aiohttp
import standardwebhooks

from smartgw.base.encryption import DecryptionError
from smartgw.base.http_client import new_session
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.control.api.models import rfc3339
from smartgw.control.context import Context
from smartgw.control.tenants.records import tenant_in
from smartgw.features.apps.queries import app_tenant, name_holder, serving_app
from smartgw.features.webhooks.queue import Event, Failure
from smartgw.features.webhooks.records import Webhook, origin_of, webhook_key
from smartgw.routing.rules.egress import Networks
from smartgw.settings.keys import load_encryptor
from smartgw.settings.values import split_host_port
from smartgw.transport.upstream.dialer import url_owner
from smartgw_certs.schedule import retry_seconds
from smartgw_hosts.protocol.addresses import AddressRefused

TIMEOUT_SECONDS: Final = 15
_SLOW_FRACTION: Final = 0.2
"""A webhook is slow if its last attempt took this fraction of the timeout."""
_MAX_REQUESTS: Final = 64
"""The limit on concurrent requests, which applies separately to slow webhooks and to the others."""
_MAX_REQUESTS_PER_TENANT: Final = 4
_MAX_PAUSE_SECONDS: Final = 3_600
_GONE_PAUSE_SECONDS: Final = 300
"""A retired app or a proxy can send 410 for a while, so it must not end the alerts for good."""


def requested_pause(status: int, retry_after: str, now: float) -> float:
    """Return for how many seconds an endpoint that has refused an event gets no other."""
    default = _GONE_PAUSE_SECONDS if status == HTTPStatus.GONE else 0
    return min(retry_seconds(retry_after, now) or default, _MAX_PAUSE_SECONDS)


def check_ip_in_url(context: Context, webhook: Webhook) -> None:
    """Raise AddressRefused if the URL's host is an IP address that the webhook may not use."""
    host = origin_of(webhook.url).host
    # aiohttp skips the resolver for anything resembling an IP address, such as 127.1.
    if ":" in host or host.replace(".", "").isdigit():
        _allowed(context, webhook, (host,))


def _allowed(context: Context, webhook: Webhook, addresses: Sequence[str]) -> Sequence[str]:
    """Return the addresses that a URL upstream of the same owner could use."""
    dialer = context.data_plane.local.pools.dialer
    origin = origin_of(webhook.url)
    permitted = dialer.allowed(origin, addresses, _networks(context, webhook))
    if allowed := [ip for ip in permitted if not dialer.is_own_listener(ip, origin.port)]:
        return allowed
    raise AddressRefused(
        "the address belongs to this gateway; use the HTTPS URL of one of your own apps"
    )


def _local_listener(context: Context, webhook: Webhook) -> tuple[str, int] | None:
    """Return this gateway's HTTPS address if the URL belongs to an app of the webhook's owner.

    Other tenants' apps stay unreachable, because their IP filters may trust a gateway's address.
    """
    settings, state, origin = context.settings, context.state, origin_of(webhook.url)
    if not origin.https or not settings.listen.https:
        return None
    address, port = split_host_port(settings.listen.https[0])
    label, _, domain = origin.host.partition(".")
    app_id = None
    if state.claimants(origin.host):
        app_id = serving_app(state, origin.host)
    elif domain in settings.base_domains:
        app_id = name_holder(state, label)
    if app_id is None or webhook.tenant not in (None, app_tenant(state, app_id)):
        return None
    if origin.port not in (443, port):
        return None
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(address, address), port


def _networks(context: Context, webhook: Webhook) -> Networks | None:
    if webhook.tenant is None or webhook.tenant == DEFAULT_TENANT:
        return None
    return tuple(map(ip_network, tenant_in(context.state, webhook.tenant).networks))


class Sender:
    """Signs and sends events. Tenants take turns, and slow endpoints wait only for each other."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._encryptor = load_encryptor(context.settings)
        self._slots = asyncio.Semaphore(_MAX_REQUESTS)
        self._slow_slots = asyncio.Semaphore(_MAX_REQUESTS)
        self._slow_webhooks: set[str] = set()
        self._tenant_slots = WeakValueDictionary[str | None, asyncio.Semaphore]()

    async def send(self, webhook_id: str, event: Event) -> Failure | None:
        """Make one attempt. Return why it failed, without quoting the URL or the response."""
        # A key rotation rewrites the record, so it is read for each attempt.
        state = self._context.state
        if (webhook := state.get(webhook_key(webhook_id), Webhook)) is None:
            return Failure("the webhook was deleted")
        if webhook.tenant is not None and tenant_in(state, webhook.tenant).suspended:
            return Failure("the tenant is suspended")
        own_slots = self._tenant_slots.setdefault(
            webhook.tenant, asyncio.Semaphore(_MAX_REQUESTS_PER_TENANT)
        )
        try:
            async with own_slots, self._shared_slot(webhook_id), asyncio.timeout(TIMEOUT_SECONDS):
                status, retry_after = await self._post(webhook, event)
        except TimeoutError:
            return Failure(f"the endpoint did not respond within {TIMEOUT_SECONDS} s")
        except DecryptionError as error:
            return Failure(f"the signing secret is {error}")
        except AddressRefused as refusal:
            return Failure(str(refusal)[:500])
        except aiohttp.ClientConnectorDNSError:
            return Failure("the endpoint's hostname does not resolve")
        except aiohttp.ClientConnectorCertificateError:
            return Failure("the endpoint's certificate is not trusted")
        except aiohttp.ClientConnectorError:
            return Failure("cannot connect to the endpoint")
        except aiohttp.ClientError, OSError, ValueError:
            return Failure("the endpoint sent no valid HTTP response")
        if 200 <= status < 300:
            return None
        pause = requested_pause(status, retry_after, time.time())
        return Failure(f"the endpoint responded with {status}", pause)

    def forget(self, webhook_id: str) -> None:
        """Discard what is known about a webhook that this gateway no longer serves."""
        self._slow_webhooks.discard(webhook_id)

    @asynccontextmanager
    async def _shared_slot(self, webhook_id: str) -> AsyncIterator[None]:
        async with self._slow_slots if webhook_id in self._slow_webhooks else self._slots:
            started = time.monotonic()
            try:
                yield
            finally:
                if time.monotonic() - started >= _SLOW_FRACTION * TIMEOUT_SECONDS:
                    self._slow_webhooks.add(webhook_id)
                else:
                    self._slow_webhooks.discard(webhook_id)

    async def _post(self, webhook: Webhook, event: Event) -> tuple[int, str]:
        """Return the status of the response, and its Retry-After header."""
        context = self._context
        dialer = context.data_plane.local.pools.dialer
        check_ip_in_url(context, webhook)
        listener = _local_listener(context, webhook)

        async def resolve(host: str) -> Sequence[str]:
            if listener is not None:
                return (listener[0],)
            addresses = await dialer.urls.resolve(host, url_owner(webhook.tenant or ""))
            return _allowed(context, webhook, addresses)

        payload = {"type": event.type, "timestamp": rfc3339(event.time), "data": event.data}
        body = json.dumps(payload).encode()
        headers = self._signed_headers(webhook, event.id, body)
        url = urlsplit(webhook.url)
        if listener is not None:
            headers["Host"] = url.netloc
            url = url._replace(netloc=f"{url.hostname}:{listener[1]}")
        elif _networks(context, webhook) is not None:
            headers["Via"] = dialer.tenant_via.decode().removeprefix("Via: ")
        async with (
            new_session(resolve, tls=dialer.tls_for_urls(None), keep_alive=False) as session,
            session.post(url.geturl(), data=body, headers=headers, allow_redirects=False) as reply,
        ):
            return reply.status, reply.headers.get("Retry-After", "")

    def _signed_headers(self, webhook: Webhook, event_id: str, body: bytes) -> dict[str, str]:
        if self._encryptor is None:
            raise DecryptionError("encrypted, but this gateway has no encryption.key_file")
        signer = standardwebhooks.Webhook(self._encryptor.open(webhook.key, webhook.sealed))
        now = datetime.now(UTC)
        return {
            "Content-Type": "application/json",
            "User-Agent": "smartgw",
            "webhook-id": event_id,
            "webhook-timestamp": str(int(now.timestamp())),
            "webhook-signature": signer.sign(event_id, now, body),
        }
