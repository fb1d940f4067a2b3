"""Names the ways in which accepted Ingresses behave differently than in ingress-nginx."""

from collections.abc import Iterator
from typing import Final

from smartgw.kubernetes.annotations import PREFIX, is_enabled
from smartgw.kubernetes.objects import Manifest

GENERAL_DIFFERENCES: Final = (
    "%2F is not decoded and repeated slashes are not merged, even in rewrites.",
    "Paths with dot segments get 400, as do other spellings of a path with a guard or body limit.",
    "A hostname without a certificate has no HTTPS, instead of a self-signed certificate.",
    "Redirects to HTTPS keep a trailing slash. They and the guards precede other redirects.",
    "Request headers with underscores are passed on, and those in proxy.removed_headers are not.",
    "Backends receive Forwarded and Via, but not X-Original-Forwarded-For or -Host.",
    "Only WebSocket upgrades are relayed. List others in settings.proxy.upgrades, such as "
    "[websocket, SPDY/3.1] for kubectl exec, or tailscale-control-protocol and DERP for Headscale.",
    "Request bodies are streamed to the backend instead of being buffered.",
    "Cookies lose a Domain attribute that covers another tenant's hostname.",
    "A backend's own Strict-Transport-Security header is kept.",
)
_PUBLIC_CORS: Final = (
    "Access-Control-Allow-Credentials is not sent, and every request header is allowed unless "
    "cors-allow-headers lists them"
)
_LISTED_CORS: Final = (
    "the listed origins may use every method and request header, the backend's own CORS headers "
    "for other origins are removed, and OPTIONS requests that are not preflights reach the backend"
)


def ingress_differences(ingress: Manifest) -> Iterator[str]:
    """Yield the differences that are specific to an Ingress, but only matter in a migration."""
    for name in ("limit-rps", "limit-rpm"):
        if PREFIX + name in ingress.annotations:
            yield f"{PREFIX}{name}: applies to all replicas together, and responds with 429"
    if is_enabled(ingress, "enable-cors"):
        origins = ingress.annotations.get(PREFIX + "cors-allow-origin", "").strip() or "*"
        is_public = "*" in map(str.strip, origins.split(","))
        yield f"{PREFIX}enable-cors: {_PUBLIC_CORS if is_public else _LISTED_CORS}"
    for rule in ingress.spec.get("rules", ()):
        if rule.get("host", "").startswith("*."):
            yield f"{rule['host']} matches subdomains at any depth, instead of only one level"
        for item in rule.get("http", {}).get("paths", ()):
            path = item.get("path", "/")
            if path != "/" and path.endswith("/"):
                yield f"requests for {path[:-1]} are not redirected to {path}"
