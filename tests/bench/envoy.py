"""Envoy's benchmark configuration, following Envoy's own benchmarking guidance.

It uses one worker, with circuit breakers, request IDs and statistics effectively disabled.
"""

from collections.abc import Sequence

from tests.bench.cases import ECHO_HOSTNAME
from tests.bench.site import Site

Json = dict[str, object]

_UNLIMITED = 1_000_000_000


def bootstrap(site: Site) -> Json:
    """Return the whole configuration, for `envoy --config-path`."""
    chain: Json = {"filters": [_connection_manager(site)]}
    listeners = [_listener(site.port, chain)]
    if site.tls_port:
        listeners.append(_listener(site.tls_port, chain | {"transport_socket": _tls(site)}))
    app = _cluster("app", site.upstream_port)
    if site.upstream_tls:
        app["transport_socket"] = _upstream_tls()
    if site.upstream_http2:
        options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
        app["typed_extension_protocol_options"] = {
            options: {
                "@type": f"type.googleapis.com/{options}",
                "explicit_http_config": {"http2_protocol_options": {}},
            }
        }
    clusters = [app, _cluster("ws", site.echo_port)]
    return {
        "stats_config": {"stats_matcher": {"reject_all": True}},
        "static_resources": {"listeners": listeners, "clusters": clusters},
    }


def _listener(port: int, chain: Json) -> Json:
    return {"address": _address(port), "tcp_backlog_size": 4096, "filter_chains": [chain]}


def _connection_manager(site: Site) -> Json:
    hosts = [_virtual_host("app", site.hostnames), _virtual_host("ws", [ECHO_HOSTNAME])]
    router = extension(
        "filters.http.router", "Router", dynamic_stats=False, suppress_envoy_headers=True
    )
    log = extension("access_loggers.file", "FileAccessLog", path=str(site.access_log))
    return extension(
        "filters.network.http_connection_manager",
        "HttpConnectionManager",
        stat_prefix="bench",
        use_remote_address=True,
        xff_num_trusted_hops=1 if site.trusts_forwarded_for else 0,
        access_log=[log] if site.writes_access_log else [],
        generate_request_id=False,
        strip_any_host_port=True,
        upgrade_configs=[{"upgrade_type": "websocket"}],
        route_config={"virtual_hosts": hosts},
        http_filters=[router],
    )


def _virtual_host(cluster: str, hostnames: Sequence[str]) -> Json:
    route = {"match": {"prefix": "/"}, "route": {"cluster": cluster}}
    return {"name": cluster, "domains": list(hostnames), "routes": [route]}


def _tls(site: Site) -> Json:
    file = {"filename": str(site.certificate)}
    return extension(
        "transport_sockets.tls",
        "DownstreamTlsContext",
        disable_stateless_session_resumption=True,
        disable_stateful_session_resumption=True,
        common_tls_context={
            "alpn_protocols": ["h2", "http/1.1"],
            "tls_certificates": [{"certificate_chain": file, "private_key": file}],
        },
    )


def _upstream_tls() -> Json:
    # As a client, Envoy may stop at TLS 1.2 by default, and our gateways use TLS 1.3.
    return extension(
        "transport_sockets.tls",
        "UpstreamTlsContext",
        common_tls_context={"tls_params": {"tls_maximum_protocol_version": "TLSv1_3"}},
    )


def _cluster(name: str, port: int) -> Json:
    limits = dict.fromkeys(("max_connections", "max_pending_requests", "max_requests"), _UNLIMITED)
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": _address(port)}}]}]
    return {
        "name": name,
        "circuit_breakers": {"thresholds": [limits]},
        "load_assignment": {"cluster_name": name, "endpoints": endpoints},
    }


def _address(port: int) -> Json:
    return {"socket_address": {"address": "127.0.0.1", "port_value": port}}


def extension(name: str, message: str, **settings: object) -> Json:
    kind = f"type.googleapis.com/envoy.extensions.{name}.v3.{message}"
    return {"name": f"envoy.{name}", "typed_config": {"@type": kind, **settings}}
