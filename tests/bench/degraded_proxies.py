"""Envoy and HAProxy, configured to avoid a bad host as well as they can.

Both choose the least busy host, check health, repeat a failed read at another host, and eject a
host after two consecutive errors. Neither judges a host by its latency, so a short timeout turns
slow responses into errors. Like Smart Gateway, they never repeat a write that was sent.
"""

import json
from collections.abc import Mapping, Sequence

from tests.bench.degraded_app import HEALTH_PATH, PORT
from tests.bench.envoy import Json, extension

ENVOY_PORT = 7001
HAPROXY_PORT = 7002
CERTIFICATE = "proxy.pem"
_CHECK_SECONDS = 2
_ERROR_LIMIT = 2
_EJECTION_SECONDS = 40
"""The longest time for which Smart Gateway does not try a host."""

Backends = Mapping[str, Sequence[str]]
"""The addresses of each hostname's hosts."""


def haproxy_config(backends: Backends, *, timeout: float, workers: int) -> str:
    """Return HAProxy's configuration. `timeout` is in seconds, and applies to each attempt."""
    checks = f"check inter {_CHECK_SECONDS}s fall 2 rise {_EJECTION_SECONDS // _CHECK_SECONDS}"
    config = f"""\
global
    maxconn 2000
    nbthread {workers}
defaults
    mode http
    balance leastconn
    http-reuse always
    option httpchk GET {HEALTH_PATH}
    option redispatch 1
    retries 2
    retry-on all-retryable-errors
    timeout connect {timeout * 1_000:.0f}ms
    timeout server {timeout * 1_000:.0f}ms
    timeout client 60s
    default-server {checks} observe layer7 error-limit {_ERROR_LIMIT} on-error mark-down
frontend visitors
    bind :{HAPROXY_PORT} ssl crt {CERTIFICATE}
    use_backend %[req.hdr(host)]
"""
    for hostname, addresses in backends.items():
        config += f"backend {hostname}\n    http-request disable-l7-retry unless METH_GET\n"
        config += "".join(f"    server {address} {address}:{PORT}\n" for address in addresses)
    return config


def envoy_config(backends: Backends, *, timeout: float) -> str:
    """Return Envoy's configuration. `timeout` is in seconds, and applies to each attempt."""
    manager = extension(
        "filters.network.http_connection_manager",
        "HttpConnectionManager",
        stat_prefix="bench",
        delayed_close_timeout="0s",
        route_config={"virtual_hosts": [_virtual_host(name, timeout) for name in backends]},
        http_filters=[extension("filters.http.router", "Router")],
    )
    file = {"filename": CERTIFICATE}
    tls = extension(
        "transport_sockets.tls",
        "DownstreamTlsContext",
        common_tls_context={"tls_certificates": [{"certificate_chain": file, "private_key": file}]},
    )
    listener = {
        "address": _address("0.0.0.0", ENVOY_PORT),
        "filter_chains": [{"filters": [manager], "transport_socket": tls}],
    }
    clusters = [_cluster(name, addresses, timeout) for name, addresses in backends.items()]
    return json.dumps({"static_resources": {"listeners": [listener], "clusters": clusters}})


def _virtual_host(hostname: str, timeout: float) -> Json:
    other_host = extension("retry.host.previous_hosts", "PreviousHostsPredicate")
    routes = []
    for method, retry_on in (("GET", "5xx"), ("POST", "connect-failure")):
        retry_policy = {
            "retry_on": retry_on,
            "num_retries": 2,
            "per_try_timeout": f"{timeout}s",
            "per_try_idle_timeout": f"{timeout}s",
            "retry_host_predicate": [other_host],
            "host_selection_retry_max_attempts": 10,
        }
        match = {"prefix": "/", "headers": [{"name": ":method", "string_match": {"exact": method}}]}
        action = {"cluster": hostname, "retry_policy": retry_policy}
        routes.append({"match": match, "route": action})
    return {"name": hostname, "domains": [hostname], "routes": routes}


def _cluster(hostname: str, addresses: Sequence[str], timeout: float) -> Json:
    # By default, Envoy draws two hosts independently, and so may compare a bad host with itself.
    balancer = extension(
        "load_balancing_policies.least_request", "LeastRequest", selection_method="FULL_SCAN"
    )
    health_check = {
        "http_health_check": {"path": HEALTH_PATH},
        "interval": f"{_CHECK_SECONDS}s",
        "no_traffic_interval": f"{_CHECK_SECONDS}s",
        "timeout": f"{timeout}s",
        "unhealthy_threshold": 2,
        "healthy_threshold": 2,
    }
    outlier_detection = {
        "consecutive_5xx": _ERROR_LIMIT,
        "base_ejection_time": f"{_EJECTION_SECONDS}s",
        "max_ejection_percent": 50,
        "successful_active_health_check_uneject_host": False,
        # The percentage catches errors that alternate with successes, as truncated responses do.
        "interval": "3s",
        "enforcing_failure_percentage": 100,
        "failure_percentage_threshold": 25,
        "failure_percentage_minimum_hosts": 1,
        "failure_percentage_request_volume": _ERROR_LIMIT,
    }
    endpoints = [{"endpoint": {"address": _address(address, PORT)}} for address in addresses]
    return {
        "name": hostname,
        "connect_timeout": f"{timeout}s",
        "circuit_breakers": {"thresholds": [{"max_retries": 1_000}]},
        "load_balancing_policy": {"policies": [{"typed_extension_config": balancer}]},
        "health_checks": [health_check],
        "outlier_detection": outlier_detection,
        "load_assignment": {"cluster_name": hostname, "endpoints": [{"lb_endpoints": endpoints}]},
    }


def _address(address: str, port: int) -> Json:
    return {"socket_address": {"address": address, "port_value": port}}
