"""Classifies the ConfigMap keys and the `--` arguments of ingress-nginx 1.15."""

import re
from typing import Final

from smartgw.kubernetes.importer.findings import USE_POLICY
from smartgw.kubernetes.unserved_annotations import look_up

CLASS_ANNOTATIONS: Final = re.compile(
    r"(force-)?ssl-redirect|(white|deny)list-source-range|proxy-(body-size|read-timeout)|app-root"
    r"|global-auth-(url|method|signin.*|response-headers|request-redirect|snippet|always-set-cookie)"
)
"""Keys that are the default of the annotation with the same name, without `global-`."""

GUARDS: Final = re.compile(
    r".*-snippet|.*modsecurity.*|block-.*|.*-source-range|global-auth-.*|plugins|bind-address"
    r"|--annotations-prefix|--watch-namespace.*"
)
"""Options that may restrict access."""

_HARMLESS: Final = re.compile(
    # The tuning of nginx's processes, memory and connections.
    r"(max-)?worker-.*|.*-hash-(max|bucket)-size|.*buffers?-(size|size-kb|number)|reuse-port"
    r"|enable-(multi-accept|aio-write|serial-reloads)|lua-shared-dicts|proxy-max-temp-file-size"
    r"|upstream-keepalive-.*|keep-alive-requests|http2-max-.*|ssl-(session-.*|dh-param)"
    r"|error-log-.*|debug-connections|nginx-status-.*|server-tokens"
    # The details of features that are reported when they are enabled.
    r"|(gzip|brotli|otel|otlp|opentelemetry|jaeger|zipkin|datadog|syslog|geoip2|--maxmind)-.*"
    r"|proxy-stream-.*|log-format-(escape-.*|stream)|global-auth-cache-.*"
    # The validation of Ingresses, each of which is checked anyway.
    r"|allow-(snippet-annotations|cross-namespace-resources)|annotations-risk-level"
    r"|annotation-value-word-blocklist|strict-validate-path-type|global-allowed-response-headers"
    r"|--(validating-webhook.*|enable-annotation-validation|deep-inspect|disable-full-test)"
    # The operation of the old controller.
    r"|--(election-.*|disable-leader-election|health.*|.*-port|profiling|v|logtostderr|.*sync-.*)"
    r"|--(update-status.*|status-update-interval|.*-grace-period|dynamic-configuration-retries)"
    r"|--(.*-buckets|bucket-factor|metrics-per-.*|exclude-socket-metrics|report-status-classes)"
)

_NEUTRAL_VALUES: Final = {
    "--annotations-prefix": "nginx.ingress.kubernetes.io",
    "generate-request-id": "true",
    "http-redirect-code": "308",
    "ignore-invalid-headers": "true",
    "limit-req-status-code": "429",
    "proxy-buffering": "off",
    "proxy-request-buffering": "off",
    "ssl-protocols": "TLSv1.2 TLSv1.3",
    "use-http2": "true",
}
"""The value with which an option makes no difference, if that is not `false`."""

_ADVICE: Final = {
    r"--annotations-prefix": "only nginx.ingress.kubernetes.io annotations apply, so rename yours",
    r"--watch-namespace.*": "the class's Ingresses in all namespaces would be served",
    r"bind-address": "restrict the class's Service instead",
    r".*modsecurity.*": "there is no web application firewall, so put one in front of the gateways",
    r".*-snippet|block-.*|plugins": f"if it is still needed, {USE_POLICY}",
    r"(add|hide|proxy-set)-headers": "use the `headers` plugin",
    r"use-gzip|enable-brotli": "use the `compress` plugin",
    r"--(tcp|udp)-services-configmap|--enable-ssl-passthrough": "expose those Services separately",
    r"--default-backend-service": "add an Ingress that has only a defaultBackend",
    r"custom-http-errors": "clients get the error responses of your backends",
    r"ssl-(protocols|ciphers|ecdh-curve)": "the gateways offer TLS 1.2 and 1.3 with fixed ciphers",
    r"log-format-upstream|.*access-log.*|enable-syslog": "the access log is JSON on stdout",
    r"--enable-metrics": "the metrics have different names, so update your dashboards and alerts",
    r"hsts-.*": "the Strict-Transport-Security header has only max-age",
    r"no-auth-locations": "give those paths an Ingress with enable-global-auth set to false",
    r".*-timeout|keep-alive": "review settings.timeouts",
}


def is_true(value: str) -> bool:
    return value.lower() in ("true", "t", "1")


def difference(name: str, value: str) -> str | None:
    """Describe the loss of an option, or return None if it is harmless.

    The result never quotes the value, which may be a secret.
    """
    neutral = _NEUTRAL_VALUES.get(name, "false")
    if _HARMLESS.fullmatch(name) or set(value.split()) == set(neutral.split()):
        return None
    advice = look_up(_ADVICE, name)
    return f"not carried over; {advice}" if advice else "not carried over"
