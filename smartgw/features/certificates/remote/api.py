"""The API operation through which a remote gateway polls for its certificates."""

import asyncio
import sqlite3
from collections.abc import Callable
from typing import Final

from aiohttp import web

from smartgw.control.api.operations import Access, ApiRequest, Endpoints, ResponseSpec, endpoint
from smartgw.control.api.resources import loaded_store
from smartgw.control.api.responses import ApiError, unavailable
from smartgw.control.context import Context
from smartgw.features.certificates.data.source_plan import SourcePlan
from smartgw.features.certificates.remote.messages import (
    MEDIA_TYPE,
    CertificateRequest,
    CertificateResponse,
)
from smartgw.features.certificates.remote.ownership import unproven_tenants
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.credentials.remote.api import (
    GATEWAY_PATH,
    check_poll_count,
    pin_key,
    remote_caller,
    signer,
)
from smartgw.features.credentials.tokens.records import ApiToken
from smartgw.state.disk.bundle import POLL_SECONDS
from smartgw.telemetry.readiness import Phase
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.shell import shell
lazy from smartgw.features.certificates.remote.source import CertificateIndex, CertificateSource

_CHECK_SECONDS: Final = 1.0
"""How often a waiting poll checks for changed certificates."""


class RemoteCertificatesApi(Endpoints, tag="gateways"):
    """Certificates for remote gateways. `source` returns None if no CA is configured."""

    def __init__(self, context: Context, source: Callable[[], CertificateSource | None]) -> None:
        self._context = context
        self._current_source = source

    @endpoint(
        "POST",
        f"{GATEWAY_PATH}/certificates",
        ResponseSpec(200, "A signed document with the certificates and ACME challenges."),
        ResponseSpec(404, "No CA is configured."),
        ResponseSpec(409, "Another key is pinned, or this gateway cannot sign."),
        description=(
            "Returns the certificates whose names all belong to the gateway's tenants, with "
            "private keys encrypted for `public_key`. The first key that a token presents is "
            f"pinned. Without `names`, it waits up to {POLL_SECONDS} seconds for a change."
        ),
        access=Access.GATEWAY,
        documented=False,
        media_type=MEDIA_TYPE,
        stateless=True,
    )
    async def poll_certificates(self, call: ApiRequest, body: CertificateRequest) -> web.Response:
        """Poll for a remote gateway's certificates."""
        gateway = remote_caller(self._context, call)
        source = self._source()
        check_poll_count(source.polls(gateway))
        try:
            with source.poll(gateway, body.orders_version):
                await pin_key(self._context, call, body.public_key)
                gateway, recipient, index = await self._wait(call, body)
            return await self._response(gateway, recipient, index, body)
        except sqlite3.Error as error:
            raise unavailable(f"the certificates cannot be read ({error})") from None

    def _pinned_key(self, gateway: ApiToken, presented: str) -> PublicKey:
        """Return the key to encrypt for. Raises ApiError unless the caller has presented it."""
        if gateway.public_key is None:
            raise unavailable("the gateway's key cannot be stored yet; try again")
        if gateway.public_key.text != presented:
            raise ApiError(
                409,
                "key_mismatch",
                shell(
                    t"this token was first used with a different key; to get a new token, run: "
                    t"smartgw gateways rotate-token {gateway.name}"
                ),
            )
        return gateway.public_key

    async def _wait(
        self, call: ApiRequest, body: CertificateRequest
    ) -> tuple[ApiToken, PublicKey, CertificateIndex]:
        """Wait until there is something to send, or until the poll ends."""
        loop = asyncio.get_running_loop()
        end = loop.time() + POLL_SECONDS
        while True:
            # Authenticate on every iteration, because the token or tenants may have changed.
            gateway = remote_caller(self._context, call)
            recipient = self._pinned_key(gateway, body.public_key)
            index = await self._source().index(gateway)
            source = self._source()
            is_final = loop.time() >= end or call.request.transport is None
            if index is not None:
                versions = (index.version, source.orders(gateway)[1])
                if is_final or body.names or versions != (body.index_version, body.orders_version):
                    return gateway, recipient, index
            elif is_final:
                raise unavailable("the list of certificates is not ready yet; try again")
            await source.wait_for_orders(_CHECK_SECONDS)

    async def _response(
        self,
        gateway: ApiToken,
        recipient: PublicKey,
        index: CertificateIndex,
        body: CertificateRequest,
    ) -> web.Response:
        certificates = []
        for name in dict.fromkeys(body.names):
            if sealed := self._source().sealed(gateway, name, recipient):
                certificates.append(sealed)
            await asyncio.sleep(0)
        orders, orders_version = self._source().orders(gateway)
        response = CertificateResponse(
            gateway=gateway.name,
            nonce=body.nonce,
            index_version=index.version,
            index=None if index.version == body.index_version else index.fingerprints,
            orders_version=orders_version,
            orders=orders,
            certificates=tuple(certificates),
            revision=index.revision,
            plan=SourcePlan(
                orders=self._context.settings.section(AcmeConfig).custom_domains,
                unproven_tenants=unproven_tenants(self._context.state, gateway.tenants),
            ),
        )
        return web.Response(body=response.signed(signer(self._context)), content_type=MEDIA_TYPE)

    def _source(self) -> CertificateSource:
        """Return the source. An outdated one would hand out keys or withdraw them by mistake."""
        source = self._current_source()
        if source is None:
            message = "no CA is configured; set acme.directories in the configuration"
            raise ApiError(404, "acme_not_configured", message)
        is_current = source.bucket.loaded and not source.bucket.fault
        is_serving = self._context.drain.phase is Phase.SERVING
        if not is_current or not is_serving or loaded_store(self._context).age:
            raise unavailable("this gateway's certificates are not current; try another gateway")
        return source
