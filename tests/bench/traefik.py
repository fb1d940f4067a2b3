"""Traefik's benchmark configuration, with the file provider and no metrics or dashboard."""

import json
from collections.abc import Sequence
from pathlib import Path

from tests.bench.cases import ECHO_HOSTNAME, HOSTNAME, LOAD_ADDRESS
from tests.bench.site import Site

Json = dict[str, object]


def write_traefik_config(site: Site, *, idle_connections: int) -> Path:
    """Write the static and the dynamic configuration, and return the path of the static one."""
    # Traefik does not accept the .json extension, but JSON is valid YAML.
    routes = site.folder / "routes.yml"
    routes.write_text(json.dumps(_dynamic_config(site, idle_connections)))
    entry_points = {"plain": _entry_point(site, site.port)}
    if site.tls_port:
        entry_points["secure"] = _entry_point(site, site.tls_port)
    config: Json = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "log": {"level": "ERROR"},
        "entryPoints": entry_points,
        "providers": {"file": {"filename": str(routes), "watch": False}},
    }
    if site.writes_access_log:
        config["accessLog"] = {"filePath": str(site.access_log), "bufferingSize": 100}
    path = site.folder / "traefik.yml"
    path.write_text(json.dumps(config))
    return path


def _entry_point(site: Site, port: int) -> Json:
    trusted = {"trustedIPs": [f"{LOAD_ADDRESS}/32"]}
    return {
        "address": f"127.0.0.1:{port}",
        "forwardedHeaders": trusted if site.trusts_forwarded_for else {"insecure": False},
        "transport": {"respondingTimeouts": {"idleTimeout": "600s"}},
    }


def _dynamic_config(site: Site, idle_connections: int) -> Json:
    routers = {
        "app": _router("plain", site.hostnames, "app"),
        "ws": _router("plain", [ECHO_HOSTNAME], "ws"),
    }
    services = {
        "app": _service("https" if site.upstream_tls else "http", site.upstream_port),
        "ws": _service("http", site.echo_port),
    }
    transport = {
        "maxIdleConnsPerHost": idle_connections,
        "serverName": HOSTNAME,
        "insecureSkipVerify": True,
        "disableHTTP2": not site.upstream_http2,
    }
    http = {"routers": routers, "services": services, "serversTransports": {"pool": transport}}
    config: Json = {"http": http}
    if site.tls_port:
        routers["secure"] = _router("secure", site.hostnames, "app") | {"tls": {}}
        config["tls"] = {
            "certificates": [{"certFile": str(site.certificate), "keyFile": str(site.certificate)}],
            "options": {"default": {"disableSessionTickets": True}},
        }
    return config


def _router(entry_point: str, hostnames: Sequence[str], service: str) -> Json:
    rule = " || ".join(f"Host(`{hostname}`)" for hostname in hostnames)
    return {"entryPoints": [entry_point], "rule": rule, "service": service}


def _service(scheme: str, port: int) -> Json:
    servers = [{"url": f"{scheme}://127.0.0.1:{port}"}]
    return {"loadBalancer": {"servers": servers, "serversTransport": "pool"}}
