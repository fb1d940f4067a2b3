"""Traefik's benchmark configuration, with the file provider and no metrics or dashboard."""

import json
from collections.abc import Sequence
from pathlib import Path

from tests.bench.cases import ECHO_HOSTNAME, LOAD_ADDRESS
from tests.bench.site import Site

Json = dict[str, object]


def write_traefik_config(site: Site, *, idle_connections: int) -> Path:
    """Write the static and the dynamic configuration, and return the path of the static one."""
    # Traefik does not accept the .json extension, but JSON is valid YAML.
    routes = site.folder / "routes.yml"
    routes.write_text(json.dumps(_dynamic_config(site)))
    entry_points = {"plain": _entry_point(site.port)}
    if site.tls_port:
        entry_points["secure"] = _entry_point(site.tls_port)
    config = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "log": {"level": "ERROR"},
        "accessLog": {"filePath": str(site.access_log), "bufferingSize": 100},
        "entryPoints": entry_points,
        "serversTransport": {"maxIdleConnsPerHost": idle_connections},
        "providers": {"file": {"filename": str(routes), "watch": False}},
    }
    path = site.folder / "traefik.yml"
    path.write_text(json.dumps(config))
    return path


def _entry_point(port: int) -> Json:
    return {
        "address": f"127.0.0.1:{port}",
        "forwardedHeaders": {"trustedIPs": [f"{LOAD_ADDRESS}/32"]},
        "transport": {"respondingTimeouts": {"idleTimeout": "600s"}},
    }


def _dynamic_config(site: Site) -> Json:
    routers = {
        "app": _router("plain", site.hostnames, "app"),
        "ws": _router("plain", [ECHO_HOSTNAME], "ws"),
    }
    services = {"app": _service(site.upstream_port), "ws": _service(site.echo_port)}
    config: Json = {"http": {"routers": routers, "services": services}}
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


def _service(port: int) -> Json:
    return {"loadBalancer": {"servers": [{"url": f"http://127.0.0.1:{port}"}]}}
