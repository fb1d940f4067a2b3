"""Configures our gateway for the benchmark, alone or as a forwarding pair."""

import json
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from smartgw.base.os.programs import find_valkey
from smartgw.settings.model import settings_model
from smartgw.settings.scope import split_settings
from smartgw.state.settings import SETTINGS_KEY, SharedSettings
from smartgw_hosts import keyfile
from smartgw_hosts.files import write_atomic
from smartgw_hosts.ownership.clusters import owner
from tests.bench.cases import APP, BASE_DOMAIN, LOAD_ADDRESS
from tests.bench.site import Launch, Site
from tests.bench.together import together
from tests.support.gateways.gateway import toml
from tests.support.processes.servers import free_port
from tests.support.state.shared_state import write_records

Sections = Mapping[str, Mapping[str, object]]


def smartgw(site: Site, *, log: bool = True, compiled: bool = True) -> Launch:
    """Launch one gateway. With `compiled`, it uses the modules built by `smartgw compile`."""
    sections: Sections = {} if log else {"log": {"access": "off"}}
    return Launch(
        _serve(_config(site, sections)),
        {} if compiled else {"SMARTGW_NATIVE": "off"},
    )


def with_workers(site: Site) -> Launch:
    """Launch one gateway with two workers, and the Valkey server that holds their counters."""
    port = free_port()
    valkey = [find_valkey(), "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    sections: Sections = {
        "processes": {"workers": 2},
        "redis": {"servers": [f"valkey://127.0.0.1:{port}"]},
    }
    return together(valkey, _serve(_config(site, sections)))


def with_settings(site: Site, sections: Sections) -> Launch:
    """Launch one gateway with additional settings."""
    return Launch(_serve(_config(site, sections)))


def from_checkout(site: Site, checkout: Path) -> Launch:
    """Launch the gateway from another checkout, with its own Python and compiled modules."""
    # -P keeps the current directory, which contains this version, off the import path.
    command = [str(checkout / ".venv/bin/python"), "-P", *smartgw(site).command[1:]]
    return Launch(command, {"PYTHONPATH": str(checkout)})


def forwarding(
    site: Site, *, tls: bool = False, dead_owner: bool = False, clusters: int = 2
) -> Launch:
    """Launch two gateways. One has no hosts and forwards requests to the other.

    The serving cluster owns the app. With `dead_owner`, an unreachable third cluster owns it
    instead. Any further `clusters` appear only in the cluster list.
    """
    port, internal, unused_port = site.spare_ports
    entry, *others = other_cluster_ids(site.cluster, clusters + dead_owner, dead_owner=dead_owner)
    urls = {
        entry: f"http://127.0.0.1:{site.port}",
        **{
            cluster_id: f"http://127.0.0.{index}:{unused_port}"
            for index, cluster_id in enumerate(others, 1)
        },
        site.cluster: f"{'https' if tls else 'http'}://127.0.0.1:{port}",
    }
    seeds = {cluster_id: site.folder / f"{cluster_id}.seed" for cluster_id in urls}
    keys = {
        cluster_id: keyfile.generate(seed).public_key.text for cluster_id, seed in seeds.items()
    }
    directory = site.folder / "clusters.json"
    entries = [
        {"id": cluster_id, "gateways": [url], "keys": [keys[cluster_id]], "state": "active"}
        for cluster_id, url in urls.items()
    ]
    directory.write_text(json.dumps({"clusters": entries}))

    def cluster_settings(cluster: str) -> Sections:
        return {
            "peers": {"file": str(directory)},
            "identity": {"seed_file": str(seeds[cluster])},
        }

    folder = site.folder / "serving"
    folder.mkdir()
    # The entry cluster knows the app from the enrollment list, but its host is in the other
    # cluster.
    first = replace(site, cluster=entry)
    second = replace(site, folder=folder, port=port, internal_port=internal)
    listen = {"peers": f"127.0.0.1:{port}", "http": [f"127.0.0.1:{unused_port}"]} if tls else {}
    configs = (
        _config(first, cluster_settings(entry)),
        _config(second, {**cluster_settings(site.cluster), "listen": listen}),
    )
    return together(*map(_serve, configs))


def other_cluster_ids(serving: str, count: int, *, dead_owner: bool) -> tuple[str, ...]:
    """Return the other IDs of `count` clusters, so that `serving` or the last owns the app."""
    # Ownership depends on the position among the sorted IDs.
    for before in range(count):
        others = [f"{'a' if number < before else 'z'}-{number}" for number in range(count - 1)]
        app_owner = owner(APP, (serving, *others))
        if (app_owner != serving) == dead_owner:
            return tuple(sorted(others, key=lambda cluster_id: cluster_id == app_owner))
    raise ValueError(f"{serving} stands before or behind all others")


def _serve(config: Path) -> list[str]:
    return [sys.executable, "-m", "smartgw", "serve", "--config", str(config)]


def _config(site: Site, overrides: Sections) -> Path:
    """Write a config that uses the defaults except for ports, logs, rate limits and overrides."""
    top_level: dict[str, object] = {
        "cluster": site.cluster,
        "gateway": f"gateway-{site.port}",
        "base_domains": [BASE_DOMAIN],
        "host_networks": ["127.0.0.0/8"],
    }
    sections: dict[str, dict[str, object]] = {
        "listen": {
            "http": [f"127.0.0.1:{site.port}"],
            "internal": f"127.0.0.1:{site.internal_port}",
        },
        "nats": {"servers": [f"nats://127.0.0.1:{site.nats_port}"]},
        "state": {"bucket": site.bucket},
        "log": {"access": str(site.access_log)},
        "proxy": {"trusted_proxies": [f"{LOAD_ADDRESS}/32"]},
        # Rate limiting stays enabled, with a limit that no client of the benchmark reaches.
        "rate_limits": {"requests": 1_000_000_000},
    }
    if site.long_leases:
        sections["discovery"] = {
            "heartbeat_interval": 3600,
            "reverify_interval": 3600,
            "max_hosts": 200_000,
        }
    if site.tls_port:
        listen = sections["listen"]
        listen["https"] = [f"127.0.0.1:{site.tls_port}"]
        pair = {"certificate": str(site.certificate), "key": str(site.certificate)}
        sections["certs"] = {"files": [pair], "redirect": False}
    for name, values in overrides.items():
        sections[name] = {**sections.get(name, {}), **values}
    machine, shared = split_settings(settings_model(), top_level | sections)
    write_records(site.nats_port, site.bucket, {SETTINGS_KEY: SharedSettings.of(shared)})
    config = site.folder / "smartgw.toml"
    write_atomic(config, "".join(f"{key} = {toml(value)}\n" for key, value in machine.items()))
    return config
