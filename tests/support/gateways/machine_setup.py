"""Sets up a test gateway with the code behind `smartgw init`, and lists how the two differ."""

import base64
import hashlib
import json
import shutil
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import Ports
from smartgw.machine.cli.create import create_first_machine, new_installation
from smartgw.machine.supervisor.cluster_list import render_cluster_list
from smartgw.machine.supervisor.config import read_initial_settings
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.settings.scope import flatten, nest

BASE_DOMAIN = "smart-app.test"
BROWSER_DOMAIN = "smart-app.localhost"
Config = Mapping[str, Mapping[str, object] | object]
"""Settings by section. None removes a setting or a section, so that its default applies."""

DEVIATIONS: Final[Mapping[str, Config]] = {
    "Tests start, freeze and kill NATS without a supervisor, and publish forged messages to it.": {
        "nats": {"servers": None, "credentials_file": None, "tls_ca": None},
    },
    "Only the supervisor runs Valkey. A single machine also counts rate limits in memory.": {
        "redis": {"servers": None},
    },
    "Tests send plain HTTP over raw sockets, and cannot reach Let's Encrypt.": {
        "listen": {"https": None},
        "acme": {"directories": None},
    },
    "Each test decides which gateways a host dials, and through which relay.": {
        "tunnels": {"url": None},
    },
    "A test gateway must never dial another machine, whatever address a host announces.": {
        "host_networks": ["127.0.0.0/8"],
    },
    "Browsers resolve names under .localhost by themselves.": {
        "base_domains": [BASE_DOMAIN, BROWSER_DOMAIN],
    },
    "A gateway is ready after one heartbeat interval. The lease keeps its default length.": {
        "discovery": {"heartbeat_interval": 0.25, "max_missed_heartbeats": 60},
    },
    "A busy machine must not be mistaken for a host or Redis failure.": {
        "upstream": {"connect_timeout": 10.0, "challenge_timeout": 10.0},
        "redis": {"timeout": 1.0},
    },
    "Most tests that stop a host never start it again, and check the error that follows.": {
        "upstream": {"restart_timeout": 0.0},
    },
    "All tests share a few source addresses. Rate limit tests set their own limits.": {
        "rate_limits": dict.fromkeys(
            ("requests", "unknown_hostname_requests", "api_requests", "service_requests"),
            500_000_000,
        ),
    },
}
"""Every setting in which a test gateway differs from a new installation, by reason."""


def set_up_machine(
    folder: Path, cluster_id: str, ports: Ports, nats_url: str, changes: Config
) -> dict[str, Any]:
    """Create a machine's directory and keys, and return its settings with `changes` applied."""
    directory = MachineDirectory(folder)
    directory.create()
    own = flatten(changes)
    # As in `smartgw join`, the machine receives the keys that it shares with other machines.
    for path, name, chosen in (
        (directory.cluster_key, f"cluster {cluster_id}", own.get("identity.seed_file")),
        (directory.encryption_key, "installation", own.get("encryption.key_file")),
    ):
        seed_file(path, name)
        if chosen is not None:
            shutil.copyfile(chosen, path)
    plan = MachinePlan(
        id=f"gateway-{ports.http}", address="127.0.0.1", public_address="127.0.0.1", ports=ports
    )
    installation = new_installation(BASE_DOMAIN)
    membership = create_first_machine(directory, plan, installation, cluster=cluster_id)
    # The supervisor would write these two files.
    shutil.copy(directory.encryption_key, directory.secondary_encryption_key)
    directory.cluster_directory.write_text(render_cluster_list(membership))
    defaults = merge(
        tomllib.loads(directory.config.read_text()), nest(read_initial_settings(directory))
    )
    if own.get("peers.validators"):
        del defaults["peers"]["file"]
    return merge(defaults, *DEVIATIONS.values(), {"nats": {"servers": [nats_url]}}, changes)


def merge(*layers: Config) -> dict[str, Any]:
    """Combine settings section by section. Later layers take precedence."""
    merged: dict[str, Any] = {}
    for layer in layers:
        for name, value in layer.items():
            if isinstance(value, Mapping):
                section = {**(merged.get(name) or {}), **value}
                merged[name] = {key: item for key, item in section.items() if item is not None}
            else:
                merged[name] = value
    return {name: value for name, value in merged.items() if value not in (None, {})}


def render(settings: Config) -> str:
    """Return the text of a configuration file."""
    sections = {name: value for name, value in settings.items() if isinstance(value, Mapping)}
    lines = [f"{name} = {toml(value)}" for name, value in settings.items() if name not in sections]
    for name, section in sections.items():
        lines += ["", f"[{name}]", *(f"{key} = {toml(value)}" for key, value in section.items())]
    return "\n".join(lines) + "\n"


def toml(value: object) -> str:
    """Serialize a string, bool, number, list or table as TOML."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key} = {toml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(toml(item) for item in value) + "]"
    return json.dumps(value)


def seed_file(path: Path, name: str) -> Path:
    """Write the seed of `identity_of(name)` to a key file for the CLI."""
    seed = hashlib.sha256(f"test host {name}".encode()).digest()
    text = base64.urlsafe_b64encode(seed).decode().rstrip("=")
    path.touch(mode=0o600)
    path.write_text(f"smartgw-seed:{text}\n")
    return path
