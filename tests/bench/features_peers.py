"""The other proxies of `./run bench features`, two of each in a row like a gateway and its host.

The first has the features and listens on `Peer.port`. The second only passes requests on, and the
hop between them uses TLS, and HTTP/2 where the proxy supports that. Neither writes an access log.
"""

import copy
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tests.bench import proxies
from tests.bench.cases import HOSTNAME
from tests.bench.customers_stage import ADDRESS
from tests.bench.envoy import bootstrap, extension
from tests.bench.features_apps import APPS, DENIED_NETWORKS, GRPC, KEY_VARIABLE, App
from tests.bench.features_origin import LOGIN_PORT, NGINX_PORT
from tests.bench.proxies import nginx_command, program
from tests.bench.site import Launch, Site, write_certificate


def _nginx(first: Site, second: Site, api_key: str) -> list[Launch]:
    def hop(site: Site, upstreams: dict[str, int], servers: list[str]) -> Launch:
        pools = "".join(
            f"upstream {name} {{ server 127.0.0.1:{port}; keepalive 64; "
            "keepalive_requests 1000000000; }\n"
            for name, port in upstreams.items()
        )
        http = f"""\
access_log off; ssl_protocols TLSv1.3; proxy_ssl_protocols TLSv1.3; grpc_ssl_protocols TLSv1.3;
ssl_certificate {site.certificate}; ssl_certificate_key {site.certificate};
client_body_buffer_size 128k; proxy_request_buffering off; proxy_buffering off;
proxy_buffer_size 64k; proxy_buffers 8 64k; server_names_hash_bucket_size 128;
map $http_upgrade $connection_header {{ default upgrade; "" ""; }}
map "" $client {{ default ""; }}
proxy_http_version 1.1; proxy_set_header Host $host; proxy_set_header X-Client $client;
proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $connection_header;
proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; grpc_set_header Host $host;
{pools}{"".join(servers)}"""
        command = nginx_command(site.folder, http.replace(KEY_VARIABLE, api_key))
        return Launch([*command, "-g", "master_process off;"])

    def server(listen: str, app: App, directives: str, action: str) -> str:
        return (
            f"server {{ listen {listen} ssl http2; server_name {app.hostname}; {directives}\n"
            f"location / {{ {action}; }} }}\n"
        )

    outer, inner = [], []
    for app in APPS:
        if app.nginx is not None:
            scheme = "grpc_pass grpc" if app is GRPC else "proxy_pass http"
            pool = "next_grpc" if app is GRPC else "next"
            outer.append(
                server(f"{ADDRESS}:{first.tls_port}", app, app.nginx, f"{scheme}s://{pool}")
            )
            inner.append(
                server(f"127.0.0.1:{second.tls_port}", app, "", f"{scheme}://p{app.origin}")
            )
    following = dict.fromkeys(("next", "next_grpc"), second.tls_port)
    origins = {f"p{app.origin}": app.origin for app in APPS if app.origin}
    return [hop(first, following | {"login": LOGIN_PORT}, outer), hop(second, origins, inner)]


def _haproxy(first: Site, second: Site, api_key: str) -> list[Launch]:
    def hop(site: Site, address: str, backends: dict[str, str]) -> Launch:
        (site.folder / "denied").write_text("\n".join(DENIED_NETWORKS) + "\n")
        sections = "".join(f"backend {name}\n{lines}\n" for name, lines in backends.items())
        (site.folder / "haproxy.cfg").write_text(f"""\
global
 nbthread 1
 maxconn 1000
 tune.bufsize 65536
 tune.h2.initial-window-size 1048576
defaults
 mode http
 http-reuse always
 option forwardfor
 timeout client 600s
 timeout server 600s
 timeout connect 5s
frontend visitors
 bind {address}:{site.tls_port} ssl crt {site.certificate} alpn h2,http/1.1
 use_backend %[req.hdr(host),field(1,.)]
{sections.replace(KEY_VARIABLE, api_key)}""")
        return Launch([program("haproxy"), "-db", "-C", str(site.folder), "-f", "haproxy.cfg"])

    outer, inner = {}, {}
    for app in APPS:
        if app.haproxy is not None:
            next_hop = f"server s 127.0.0.1:{second.tls_port} ssl verify none alpn h2"
            outer[app.name] = f"{app.haproxy}\n{next_hop} ws h1"
            inner[app.name] = f"server s 127.0.0.1:{app.origin}"
    return [hop(first, ADDRESS, outer), hop(second, "127.0.0.1", inner)]


def _envoy(first: Site, second: Site, _api_key: str) -> list[Launch]:
    config: Any = bootstrap(first)
    listener = config["static_resources"]["listeners"][-1]
    listener["address"]["socket_address"]["address"] = ADDRESS
    listener["listener_filters"] = [extension("filters.listener.tls_inspector", "TlsInspector")]
    template = listener["filter_chains"].pop()
    for app in APPS:
        if app.envoy is not None:
            chain = copy.deepcopy(template)
            chain["filter_chain_match"] = {"server_names": [app.hostname]}
            chain["filters"][0]["typed_config"]["http_filters"][:0] = app.envoy
            listener["filter_chains"].append(chain)
    launch = proxies.envoy(first)
    Path(launch.command[-1]).write_text(json.dumps(config))
    return [launch, proxies.envoy(second)]


def _caddy(first: Site, second: Site, _api_key: str) -> list[Launch]:
    sites = "".join(
        f"""\
{app.hostname}:{first.tls_port} {{
tls {first.certificate} {first.certificate}
{app.caddy}
reverse_proxy https://127.0.0.1:{second.tls_port} {{
header_up Host {{host}}
transport http {{
tls_insecure_skip_verify
tls_server_name {HOSTNAME}
compression off
}}
}}
}}
"""
        for app in APPS
        if app.caddy is not None
    )
    path = first.folder / "Caddyfile"
    path.write_text(f"{{\nadmin off\nauto_https off\n}}\n{sites}")
    inner = proxies.caddy(second)
    return [Launch([program("caddy"), "run", "--config", str(path)], inner.env), inner]


@dataclass(frozen=True, slots=True)
class Peer:
    """Another proxy. It uses four ports, starting at `port`."""

    title: str
    port: int
    _launches: Callable[[Site, Site, str], list[Launch]]

    def serves(self, app: App) -> bool:
        return getattr(app, self.title.lower()) is not None

    def launches(self, folder: Path, api_key: str) -> list[Launch]:
        """Write both configurations. Raises MissingDependency if the proxy is not installed."""
        second = Site(
            folder=folder / f"{self.title}-2",
            port=self.port + 1,
            internal_port=0,
            upstream_port=NGINX_PORT,
            echo_port=NGINX_PORT,
            nats_port=0,
            cluster="",
            bucket="",
            hostnames=[app.hostname for app in APPS],
            tls_port=self.port + 2,
            writes_access_log=False,
        )
        second.folder.mkdir()
        second = replace(second, certificate=write_certificate(second.folder))
        first = replace(
            second,
            folder=folder / f"{self.title}-1",
            port=self.port + 3,
            tls_port=self.port,
            upstream_port=second.tls_port,
            upstream_tls=True,
            upstream_http2=True,
            trusts_forwarded_for=False,
        )
        first.folder.mkdir()
        return self._launches(first, second, api_key)


PEERS = (
    Peer("nginx", 4400, _nginx),
    Peer("HAProxy", 4410, _haproxy),
    Peer("Envoy", 4420, _envoy),
    Peer("Caddy", 4430, _caddy),
)
