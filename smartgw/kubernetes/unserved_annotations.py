"""Decides whether an annotation or directive that is not translated rejects its Ingress.

It does if it restricts access, changes where a request goes, or has a meaning that we cannot see.
What only affects capacity, caching or response details is ignored with a warning.

With the translated annotations, these tables cover all that ingress-nginx has. It ignores any
other name.
"""

import re
from collections.abc import Mapping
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
_WITH_POLICY: Final = "name a policy in smartgw.policy with the plugin"
IGNORED: Final = {
    r"proxy-buffer.*|proxy-busy-buffers-size|proxy-request-buffering|proxy-max-temp-file-size"
    r"|client-body-buffer-size|proxy-(connect|send)-timeout|proxy-http-version"
    r"|proxy-next-upstream.*|load-balance|connection-proxy-header|auth-cache-.*|auth-keepalive.*"
    r"|enable-(access-log|rewrite-log|opentelemetry)|opentelemetry-.*|http2-push-preload"
    r"|(proxy|grpc)_(buffer\w+|next_upstream\w*|socket_keepalive)|keepalive_\w+|http2_\w+"
    r"|proxy_(busy_buffers_size|request_buffering|\w*temp_file\w+|http_version|headers_hash_\w+)"
    r"|proxy_(ignore_\w+|force_ranges|ssl_session_reuse)|client_\w+_buffer_size|resolver"
    r"|large_client_header_buffers|chunked_transfer_encoding|sendfile\w*|tcp_no\w+|server_tokens"
    r"|(access|error|rewrite)_log|log_not_found|open(telemetry|tracing)\w*"
    r"|underscores_in_headers|ignore_invalid_headers": "because it only tunes nginx",
    r"canary-.*|cors-allow-(origin|credentials)|auth-request-redirect"
    r"|auth-(realm|secret-type|response-headers|signin|signin-redirect-param|method|snippet)"
    r"|(permanent|temporal)-redirect-code|modsecurity-transaction-id|fastcgi-.*"
    r"|x-forwarded-prefix": "because the feature that it configures is not enabled",
    "cors-(allow-(methods|headers)|expose-headers|max-age)": (
        "because it needs enable-cors with the origin *; listed origins may use every method and "
        "request header"
    ),
    "proxy-ssl-(ciphers|protocols|verify-depth)": "so the agents' TLS settings apply",
    "proxy-ssl-.*": "because backend-protocol is not HTTPS or GRPCS",
    r"limit-(connections|rate|rate-after)|limit_(conn|rate)\w*": (
        "so connections and bandwidth are not limited; to limit requests, use limit-rps"
    ),
    r"\w+_timeout": "so the gateway's timeouts apply; for slow responses, use proxy-read-timeout",
    "client_max_body_size": "so it doesn't change the body limit; use proxy-body-size",
    r"proxy_cache\w*|proxy_no_cache": "so every request reaches the backend",
    r"(gzip|brotli)\w*": f"so responses are not compressed; {_WITH_POLICY} compress = {{}}",
    r"proxy-cookie-(domain|path)|proxy_cookie_\w+": (
        f"so cookies are left unchanged; to edit them, {_WITH_POLICY} "
        'headers.response.replace.Set-Cookie = { from = "OLD", to = "NEW" }'
    ),
    "custom-headers|expires|etag|charset|default_type|proxy_(pass|hide)_header|add_header"
    "|more_(set|clear)_headers": (
        f"so it doesn't change the response headers; to set one, {_WITH_POLICY} "
        'headers.response.set = { "NAME" = "VALUE" }'
    ),
    "proxy_redirect": "so redirects are left unchanged; use proxy-redirect-from and -to",
    r"subs?_filter\w*": "so response bodies are left unchanged",
    "custom-http-errors|error_page|proxy_intercept_errors": (
        "so clients get the backend's own error responses"
    ),
    "default-backend": (
        "so clients get the gateway's 503 while the Service has no ready pods; to replace that "
        f'page, {_WITH_POLICY} error = {{ 503 = "TEXT" }}'
    ),
    "upstream-hash-by.*": (
        "so requests with the same key go to any pod; if different clients must reach the same "
        "pod, run only one, because affinity: cookie pins each client separately"
    ),
    "session-cookie-.*|affinity-(mode|canary-behavior)": "so affinity uses the gateway's cookie",
    "service-upstream": "so requests go directly to the pods",
    "mirror.*": "so requests are not mirrored",
    "stream-snippet": "so its TCP and UDP ports are not served; expose those Services separately",
    "limit-(allow|white)list": "so rate limits apply to these clients too",
    r"ssl-(ciphers|prefer-server-ciphers)"
    r"|ssl_(protocols|ciphers|prefer_server_ciphers|ecdh_curve|session_\w+|stapling\w*)": (
        "so the gateway's TLS settings apply"
    ),
    "preserve-trailing-slash": "so redirects keep a trailing slash",
    "use-port-in-redirects|relative-redirects|(absolute|port_in)_redirect": (
        "so redirects use their URLs as written"
    ),
    "set": "because snippets cannot define variables",
}
"""The effect of ignoring an annotation (with hyphens) or an nginx directive (with underscores)."""
_REJECTED: Final = {
    "ssl-passthrough": (
        "the gateway always terminates TLS, so use only backend-protocol: HTTPS, or expose the "
        "Service separately"
    ),
    "auth-tls-.*": "client certificates are not verified, so expose the Service separately",
    "satisfy": "every guard must pass, so remove it or keep only one guard",
    "auth-proxy-set-headers": "use proxy_set_header in auth-snippet",
    "global-rate-limit.*": "use limit-rps or limit-rpm",
    "enable-(modsecurity|owasp-core-rules)|modsecurity-snippet|lua-resty-waf.*": (
        "put a web application firewall in front of the gateways, and remove it"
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
_FOREIGN_GUARD: Final = re.compile(
    r"auth|jwt|cidrs|security-groups|waf|modsecurity|middlewares|plugins|snippet"
)


def look_up(table: Mapping[str, str], name: str) -> str | None:
    """Return the text of the first pattern that matches the whole name."""
    return next((text for pattern, text in table.items() if re.fullmatch(pattern, name)), None)


def check_unserved(name: str, value: str) -> str | None:
    """Return the warning for an annotation, if any. Raises ValueError if it cannot be ignored."""
    if value.lower() in _NO_EFFECT.get(name, ()):
        return None
    if not value:
        return "ignored, because it is empty"
    if effect := look_up(IGNORED, name):
        return f"ignored, {effect}"
    if fix := look_up(_REJECTED, name):
        raise ValueError(f"not supported; {fix}")
    if similar := get_close_matches(name.lower(), _GUARDS, n=1, cutoff=_TYPO_SIMILARITY):
        raise ValueError(f"not supported; did you mean {similar[0]}?")
    if re.search(_ADDRESS_LIST, name.lower()) or re.search(r"\bdeny\s", value):
        raise ValueError("unknown, but it seems meant to restrict access; correct its name")
    return "ignored, as it is by ingress-nginx; check its spelling"


def check_foreign(key: str) -> str | None:
    """Like `check_unserved`, for an annotation without the prefix of ingress-nginx."""
    is_controller = _FOREIGN.match(key) is not None
    # No list of controllers is complete, so an address list counts under any prefix.
    is_address_list = re.search(_ADDRESS_LIST, key.lower()) is not None
    if is_address_list or (is_controller and _FOREIGN_GUARD.search(key)):
        raise ValueError(
            "restricts access in another controller; use an ingress-nginx annotation or a policy"
        )
    return "ignored, because it configures another controller" if is_controller else None
