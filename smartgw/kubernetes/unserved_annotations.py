"""Decides whether an annotation that is not translated is harmless, or rejects its Ingress.

With the translated annotations, these tables cover all that ingress-nginx has. It ignores any
other name.
"""

import re
from difflib import get_close_matches
from typing import Final

_NO_EFFECT: Final = {
    "auth-always-set-cookie": ("true", "false"),
    "auth-tls-pass-certificate-to-upstream": ("false",),
    "auth-tls-verify-client": ("off",),
    "disable-proxy-intercept-errors": ("true", "false"),
    "enable-modsecurity": ("false",),
    "enable-owasp-core-rules": ("false",),
    "limit-connections": ("0",),
    "limit-rate": ("0",),
    "preserve-trailing-slash": ("true",),
    "proxy-buffering": ("off",),
    "proxy-cookie-domain": ("off",),
    "proxy-cookie-path": ("off",),
    "proxy-http-version": ("1.1",),
    "proxy-request-buffering": ("off",),
    "relative-redirects": ("true",),
    "satisfy": ("all",),
    "service-upstream": ("false",),
    "ssl-passthrough": ("false",),
    "use-port-in-redirects": ("false",),
}
"""The values that ask for what the gateway does anyway."""
_TUNING: Final = (
    r"proxy-buffer.*|proxy-busy-buffers-size|proxy-request-buffering|proxy-max-temp-file-size"
    r"|client-body-buffer-size|proxy-(connect|send)-timeout|proxy-http-version"
    r"|proxy-next-upstream.*|load-balance|connection-proxy-header|auth-cache-.*|auth-keepalive.*"
    r"|enable-(access-log|rewrite-log|opentelemetry)|opentelemetry-.*|http2-push-preload"
)
_DEPENDENT: Final = (
    r"canary-.*|cors-(allow-(origin|methods|headers|credentials)|expose-headers|max-age)"
    r"|auth-(realm|secret-type|response-headers|signin|signin-redirect-param|method|snippet)"
    r"|auth-request-redirect|(permanent|temporal)-redirect-code|limit-burst-multiplier"
    r"|limit-rate-after|modsecurity-transaction-id|fastcgi-.*|x-forwarded-prefix"
)
_IGNORED: Final = {
    _TUNING: "because it only tunes nginx",
    _DEPENDENT: "because the feature that it configures is not enabled",
    "custom-http-errors": "so clients get the backend's own error responses",
    "default-backend": "so clients get 503 while the Service has no ready pods",
    "upstream-hash-by.*": "so requests go to any pod; for sticky sessions, use affinity: cookie",
    "session-cookie-.*|affinity-(mode|canary-behavior)": "so affinity uses the gateway's cookie",
    "service-upstream": "so requests go directly to the pods",
    "mirror-.*": "so requests are not mirrored",
    "limit-(allow|white)list": "so rate limits apply to these clients too",
    "ssl-ciphers|ssl-prefer-server-ciphers": "so the gateway's TLS settings apply",
    "preserve-trailing-slash": "so redirects keep a trailing slash",
    "use-port-in-redirects|relative-redirects": "so redirects use their URLs as written",
}
_REJECTED: Final = {
    "ssl-passthrough": (
        "the gateway always terminates TLS, so use only backend-protocol: HTTPS, or expose the "
        "Service separately"
    ),
    "auth-tls-.*": "client certificates are not verified, so expose the Service separately",
    "satisfy": "every guard must pass, so remove it or keep only one guard",
    "custom-headers": "use more_set_headers in configuration-snippet",
    "auth-proxy-set-headers": "use proxy_set_header in auth-snippet",
    "limit-(connections|rate)|global-rate-limit.*": "use limit-rps or limit-rpm",
    "enable-(modsecurity|owasp-core-rules)|modsecurity-snippet|lua-resty-waf.*": (
        "put a web application firewall in front of the gateways, and remove it"
    ),
    "stream-snippet|proxy-cookie-(domain|path)": (
        "remove it if the Ingress works and is safe without it"
    ),
}
_GUARDS: Final = (
    "allowlist-source-range",
    "auth-secret",
    "auth-tls-secret",
    "auth-type",
    "auth-url",
    "denylist-source-range",
    "enable-modsecurity",
    "limit-connections",
    "limit-rpm",
    "limit-rps",
    "whitelist-source-range",
)
_TYPO_SIMILARITY: Final = 0.8
_ADDRESS_LIST: Final = r"(white|black|allow|deny|block)-?list"
_FOREIGN: Final = re.compile(
    r"(([a-z]+\.)?ingress\.kubernetes\.io|nginx\.(org|com)|haproxy\.(org|com)|konghq\.com"
    r"|haproxy-ingress\.github\.io)/"
)
_FOREIGN_GUARD: Final = re.compile(rf"auth|jwt|cidrs|middlewares|plugins|snippet|{_ADDRESS_LIST}")


def check_unserved(name: str, value: str) -> str | None:
    """Return the warning for an annotation, if any. Raises ValueError if it cannot be ignored."""
    if value.lower() in _NO_EFFECT.get(name, ()):
        return None
    if not value:
        return "ignored, because it is empty"
    for pattern, consequence in _IGNORED.items():
        if re.fullmatch(pattern, name):
            return f"ignored, {consequence}"
    for pattern, fix in _REJECTED.items():
        if re.fullmatch(pattern, name):
            raise ValueError(f"not supported; {fix}")
    if similar := get_close_matches(name.lower(), _GUARDS, n=1, cutoff=_TYPO_SIMILARITY):
        raise ValueError(f"not supported; did you mean {similar[0]}?")
    if re.search(_ADDRESS_LIST, name.lower()) or re.search(r"\bdeny\s", value):
        raise ValueError("unknown, but it seems meant to restrict access; correct its name")
    return "ignored, as it is by ingress-nginx; check its spelling"


def check_foreign(key: str) -> str | None:
    """Like `check_unserved`, for an annotation without the prefix of ingress-nginx."""
    if not _FOREIGN.match(key):
        return None
    if _FOREIGN_GUARD.search(key):
        raise ValueError(
            "restricts access in another controller; use an ingress-nginx annotation or a policy"
        )
    return "ignored, because it configures another controller"
