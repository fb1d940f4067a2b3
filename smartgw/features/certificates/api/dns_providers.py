"""The API operations that set and remove a base domain's DNS provider."""

from smartgw.base.permissions import Permission
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, ResponseSpec, endpoint
from smartgw.control.api.responses import ApiError, state_conflict
from smartgw.control.context import Context
from smartgw.features.certificates.api.access import CertificateAccess
from smartgw.features.certificates.api.models import DnsProviderWrite
from smartgw.state.interface import Conflict
from smartgw_certs.dns_provider import DnsProvider, ProviderFailed


class DnsProviders(Endpoints, tag="certificates"):
    """Stores the accounts through which the gateways obtain wildcard certificates."""

    def __init__(self, context: Context, access: CertificateAccess) -> None:
        self._context = context
        self._access = access

    @endpoint(
        "PUT",
        "/api/v3/certificates/{hostname}/dns-provider",
        ResponseSpec(204, "The provider was stored."),
        ResponseSpec(400, "The provider or its credentials are invalid."),
        ResponseSpec(404, "The hostname is not a base domain."),
        stateless=True,
        permission=Permission.ADMIN,
    )
    async def set_dns_provider(self, call: ApiRequest, body: DnsProviderWrite) -> Reply:
        """Set a base domain's DNS provider.

        The gateway logs in to the provider first. The gateways then use the provider's API to
        obtain the domain's wildcard certificate. The credentials cannot be read back.
        """
        return await self._store_provider(call, DnsProvider(body.provider, body.credentials))

    @endpoint(
        "DELETE",
        "/api/v3/certificates/{hostname}/dns-provider",
        ResponseSpec(204, "The domain has no provider."),
        ResponseSpec(404, "The hostname is not a base domain."),
        stateless=True,
        permission=Permission.ADMIN,
    )
    async def delete_dns_provider(self, call: ApiRequest) -> Reply:
        """Remove a base domain's DNS provider.

        The current wildcard certificate is served until it expires.
        """
        return await self._store_provider(call, None)

    async def _store_provider(self, call: ApiRequest, provider: DnsProvider | None) -> Reply:
        domain = call.path["hostname"].lower()
        bases = self._context.settings.base_domains
        if domain not in bases:
            message = f"{domain} is not a base domain; choose from: {', '.join(bases)}"
            raise ApiError(404, "unknown_certificate", message)
        try:
            await self._access.orders(call).set_dns_provider(domain, provider)
        except ProviderFailed as error:
            raise ApiError(400, "bad_dns_provider", str(error)) from None
        except Conflict:
            raise state_conflict(
                f"another provider for {domain} was stored concurrently; retry the request"
            ) from None
        after = None if provider is None else {"provider": provider.name}
        await self._access.audit_change(call, "certificate.dns_provider", domain, after=after)
        return Reply(None, 204)
