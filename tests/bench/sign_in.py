"""Makes the benchmark's app private, and gives the load generator sessions for it."""

import time
from pathlib import Path

from smartgw.base.encryption import Encryptor
from smartgw.base.permissions import DEFAULT_TENANT
from smartgw.client.client import ApiEndpoint, response_body, send_api_request
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.sign_in.data.browser import SESSION_COOKIE
from smartgw.features.sign_in.data.tickets import Purpose, Ticket, Tickets
from smartgw_hosts import keyfile
from tests.bench.cases import APP, BASE_DOMAIN, HOSTNAME, Case
from tests.bench.load import case_script
from tests.bench.ours import with_settings
from tests.bench.rig import RunningProxy
from tests.bench.site import Launch, Site
from tests.support.gateways.gateway import wait_until

_VISITORS = 100
_KEY_FILE = "encryption.seed"
_PROVIDER = OidcConfig(issuer="https://127.0.0.1:1", client_id="bench")
"""Nothing listens there, because a signed-in request never needs the provider."""


def with_encryption_key(site: Site) -> Launch:
    """Launch one gateway that can verify sessions."""
    keyfile.generate(site.folder / _KEY_FILE)
    return with_settings(site, {"encryption": {"key_file": str(site.folder / _KEY_FILE)}})


def require_sign_in(gateway: RunningProxy) -> None:
    """Attach a policy to the app, and wait until anonymous requests are rejected."""
    api = ApiEndpoint(f"127.0.0.1:{gateway.site.internal_port}")
    settings = {
        "hostnames": [f"api.{BASE_DOMAIN}"],
        "oidc.issuer": _PROVIDER.issuer,
        "oidc.client_id": _PROVIDER.client_id,
    }
    for method, path, body in (
        ("PATCH", "settings", {"settings": settings}),
        ("PUT", "policies/staff", {"plugins": [{"sign_in": {"domains": ["example.com"]}}]}),
        ("PUT", f"apps/{APP}", {"policy": "staff"}),
    ):
        response_body(send_api_request(api, method, f"/api/v3/{path}", body), (200, 201))

    def is_rejected() -> bool:
        with gateway.connect(HOSTNAME) as client:
            client.check_liveness()
            return not client.take()

    wait_until(is_rejected)


def write_session_script(site: Site, case: Case) -> Path:
    """Return a wrk script that adds a random visitor's session to each of a case's requests."""
    tickets = Tickets(Encryptor([keyfile.load(site.folder / _KEY_FILE)]), _PROVIDER)
    cookies = []
    for number in range(_VISITORS):
        email = f"visitor-{number}@example.com"
        ticket = Ticket(
            expires=int(time.time()) + 3600,
            audience=[DEFAULT_TENANT, APP, HOSTNAME],
            user=email,
            email=email,
        )
        cookies.append(f'"Cookie: {SESSION_COOKIE}={tickets.seal(Purpose.SESSION, ticket)}; "')
    script = site.folder / "sessions.lua"
    script.write_text(f"""{case_script(case)}
local cookies = {{{",".join(cookies)}}}
local anonymous_request = request
function request()
  return (anonymous_request():gsub("Cookie: ", cookies[math.random(#cookies)], 1))
end
""")
    return script
