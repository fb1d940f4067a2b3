"""Generates a machine's smartgw.toml, and the first shared settings of an installation.

The file belongs to the operator, and is only edited again when an address or port changes. It
never mentions another machine: what changes with the membership is in managed files.
"""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from ipaddress import IPv4Network, ip_address, ip_network
from pathlib import Path
from typing import Any, Final

import tomlkit
from tomlkit.exceptions import TOMLKitError

from smartgw.base.encryption import reveal
from smartgw.base.os.network import has_ipv6
from smartgw.client.errors import CommandError
from smartgw.features.gateways.addresses import bind_address, is_name, local_address
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import CHANGEABLE_PORTS, Installation, Machine
from smartgw.settings.load import ConfigError, combine
from smartgw.settings.model import settings_model
from smartgw.settings.scope import setting_scopes
from smartgw.settings.values import split_host_port
from smartgw_hosts.files import write_atomic
from smartgw_hosts.protocol.addresses import check_public_ip, format_authority
from smartgw_hosts.text import read_text

type Tables = dict[str, dict[str, Any]]
"""Settings by table. The top-level settings are in the table with an empty name."""

STATE_BUCKET: Final = "smartgw"
_PRIVATE_NETWORKS: Final = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")
_SHARED_ADDRESS_SPACE: Final = IPv4Network("100.64.0.0/10")
_ALIBABA_METADATA: Final = IPv4Network("100.100.0.0/16")
_HEADER: Final = """\
# This machine's settings. After editing this file, run `smartgw config check --config FILE`.
# To change its addresses or ports, run `smartgw gateways set-address`, which keeps your edits.
# For the settings that all gateways share, run `smartgw config show`.
"""
_COMMENTS: Final = {
    "host_networks": "Where hosts that announce themselves on NATS may be. Tunnels work anywhere.",
    "log.access": 'Use "stdout" or an absolute path. Only logs/access.log is rotated for you.',
    "processes.shutdown_delay": "Raise this if a load balancer needs time to notice a shutdown.",
}


def settings(
    directory: MachineDirectory,
    installation: Installation,
    machine: Machine,
    *,
    workers: int | None = None,
    address_lost: bool = False,
    dns_ips: Sequence[str] = (),
) -> Tables:
    """Return the settings that are generated for a machine.

    Args:
        dns_ips: Where the DNS server listens, which the supervisor fills in before a start.
    """
    ports = machine.ports
    local = local_address(machine.address, lost=address_lost)
    loopback = [local] if address_lost else []  # for the hosts of `init --app`
    host_networks = _unique(
        *_PRIVATE_NETWORKS, *_networks_around(machine.address), *installation.host_networks
    )
    public_ips = None if is_name(machine.public_address) else list(machine.public_addresses)
    own_url = machine.host_url(machine.public_address)
    return {
        "": {
            "cluster": machine.cluster,
            "gateway": machine.id,
            "host_networks": host_networks,
        },
        "listen": {
            "http": listen_addresses(machine.public_address, ports.http),
            "https": listen_addresses(machine.public_address, ports.https),
            "peers": peer_listen_address(machine.address, ports.peers),
            "internal": f"127.0.0.1:{ports.internal}",
        },
        "dns": {
            "listen": [format_authority(ip, ports.dns) for ip in dns_ips] if ports.dns else None,
            "public_addresses": public_ips,
        },
        "tunnels": {
            # Hosts dial every gateway at its own URL, so they need no load balancer. A name
            # may resolve only among the gateways, so hosts then keep dialing their token's URLs.
            "url": None if is_name(machine.address) else own_url,
            "server_names": _unique(*machine.public_addresses, machine.address, *loopback),
        },
        "log": {"access": "off"},
        "processes": {
            "workers": workers,
            "handover_socket": directory.run / "handover.sock",
            "shutdown_delay": 0,
        },
        "nats": {
            "servers": [f"tls://{format_authority(local, ports.nats)}"],
            "credentials_file": directory.nats_credentials,
            "tls_ca": directory.tls_roots,
        },
        "redis": {"servers": [directory.redis_url]},
        "state": {"dir": directory.data / "gateway", "bucket": STATE_BUCKET},
        "identity": {"seed_file": directory.cluster_key},
        "encryption": {
            "key_file": directory.encryption_key,
            "secondary_key_file": directory.secondary_encryption_key,
        },
        "peers": {"file": directory.cluster_directory},
    }


def initial_settings(
    installation: Installation, machine: Machine, acme_directory: str = "letsencrypt"
) -> Tables:
    """Return the shared settings of a new installation."""
    # Certificate orders check a name's address first, so an intranet must allow its own addresses.
    own = [network for ip in machine.public_addresses for network in _networks_around(ip)]
    intranet = [] if acme_directory == "letsencrypt" else own
    return {
        "": {"base_domains": [installation.domain], "hostnames": [installation.api_hostname]},
        "acme": {"directories": [acme_directory]},
        "domains": {"private_networks": intranet or None},
        # A single page can load hundreds of files, and many users may share an address.
        "rate_limits": {"requests": 6_000},
    }


def initial_values(
    installation: Installation, machine: Machine, overrides: Tables
) -> dict[str, Any]:
    """Return the shared settings of a new installation with the overrides, by dotted key."""
    chosen = shared_values(overrides)
    first_ca = next(iter(chosen.get("acme.directories") or ()), "letsencrypt")
    values = shared_values(initial_settings(installation, machine, first_ca)) | chosen
    return {key: value for key, value in values.items() if value is not None}


def write_initial_settings(
    directory: MachineDirectory, installation: Installation, machine: Machine, overrides: Tables
) -> None:
    """Save the shared settings for the supervisor to store. Raises CommandError or OSError."""
    present = initial_values(installation, machine, overrides)
    own = settings_model().model_validate(tomllib.loads(read_text(directory.config)))
    try:
        combined = combine(own, present, partial(reveal, None, ()))
    except ConfigError as error:
        raise CommandError(str(error)) from None
    if installation.api_hostname not in combined.hostnames:
        raise CommandError(f"hostnames must include {installation.api_hostname}")
    if installation.domain not in combined.base_domains:
        raise CommandError(f"base_domains must include {installation.domain}")
    write_atomic(directory.initial_settings, json.dumps(present))


def read_initial_settings(directory: MachineDirectory) -> dict[str, Any]:
    """Return the saved settings by dotted key. Only the first machine has any."""
    return read_saved_options(directory.initial_settings)


def read_saved_options(path: Path) -> dict[str, Any]:
    """Return the values that `smartgw init` has saved, if any. Raises CommandError or OSError."""
    try:
        return dict(json.loads(path.read_text()))
    except FileNotFoundError:
        return {}
    except ValueError:
        raise CommandError(f"{path} is damaged; delete it, and run `smartgw init` again") from None


def shared_values(tables: Tables) -> dict[str, Any]:
    """Return the shared settings among the tables, by dotted key."""
    return {
        _dotted(table, name): value
        for table, values in tables.items()
        for name, value in values.items()
        if _is_shared(table, name)
    }


def _is_shared(table: str, name: str) -> bool:
    return setting_scopes(settings_model()).get(_dotted(table, name), False)


def _dotted(table: str, name: str) -> str:
    return f"{table}.{name}" if table else name


def write_config(
    directory: MachineDirectory,
    installation: Installation,
    machine: Machine,
    *,
    workers: int | None = None,
    overrides: Tables | None = None,
) -> None:
    """Write smartgw.toml. This discards the operator's edits, if the file exists.

    The shared settings among `overrides` are left to `write_initial_settings`.

    Raises:
        OSError: A file could not be written.
    """
    tables = settings(directory, installation, machine, workers=workers)
    for table, values in (overrides or {}).items():
        own = {name: value for name, value in values.items() if not _is_shared(table, name)}
        tables.setdefault(table, {}).update(own)
    write_atomic(directory.config, _HEADER + "".join(f"{line}\n" for line in _lines(tables)))


def update_config(directory: MachineDirectory, old: Tables, new: Tables) -> None:
    """Replace generated values in smartgw.toml, keeping the operator's values and comments.

    Raises:
        CommandError: The file is not valid TOML.
        OSError: The file cannot be read or written.
    """
    try:
        document = tomlkit.parse(read_text(directory.config))
    except (ValueError, TOMLKitError) as error:
        raise CommandError(f"cannot update the addresses in {directory.config}: {error}") from None
    for table, values in new.items():
        for name, value in values.items():
            if value == old[table][name]:
                continue
            section = document.setdefault(table, {}) if table else document
            current, previous = section.unwrap().get(name), old[table][name]
            if current and table == "listen" and name in CHANGEABLE_PORTS:
                # The addresses that the operator has chosen move to the new port too.
                ports = split_host_port(previous[0])[1], split_host_port(value[0])[1]
                current, previous = _moved(current, *ports), _moved(previous, *ports)
            merge = _merge_dns_listen if (table, name) == ("dns", "listen") else _merge
            merged = merge(current, previous, value)
            if merged is None:
                section.pop(name, None)
            else:
                section[name] = merged
    write_atomic(directory.config, tomlkit.dumps(document))


def _merge(current: Any, old: Any, new: Any) -> Any:
    """Return a setting's value after its generated value has changed. None means unset."""
    if current == old:
        return new
    if not (isinstance(current, list) and old and set(old) & set(current)):
        return current
    return _merge_lists(current, old, new or ())


def _merge_dns_listen(current: Any, old: Any, new: Any) -> Any:
    """Like `_merge`, but the operator's addresses follow the port, even when it is turned off."""
    if new is None:
        return None
    current = current or []
    old = old or []
    if old and new:
        ports = split_host_port(old[0])[1], split_host_port(new[0])[1]
        current = _moved(current, *ports)
        old = _moved(old, *ports)
    return _merge_lists(current, old, new)


def _merge_lists(current: Sequence[str], old: Sequence[str], new: Sequence[str]) -> list[str]:
    """Return `new` with the additions and removals that the operator has made to `old`."""
    generated = (item for item in new if item in current or item not in old)
    return _unique(*generated, *(item for item in current if item not in old))


def _moved(addresses: str | list[str], old_port: int, new_port: int) -> list[str]:
    """Return the listen addresses with one port replaced by another."""
    moved = (
        re.sub(rf":{old_port}$", f":{new_port}", address)
        for address in ([addresses] if isinstance(addresses, str) else addresses)
    )
    return _unique(*moved)


def listen_addresses(address: str, port: int) -> list[str]:
    """Return the addresses to bind so that clients can connect to `address`.

    A loopback address is bound by itself, which keeps a trial installation private. Any other
    address may belong to a NAT, so all interfaces are bound.
    """
    if ip_address(bind_address(address)).is_loopback:
        return [format_authority(address, port)]
    return wildcard_addresses(port)


def wildcard_addresses(port: int) -> list[str]:
    """Return the addresses for a port on all interfaces, IPv4 first."""
    return [f"0.0.0.0:{port}", *([f"[::]:{port}"] if has_ipv6() else [])]


def peer_listen_address(address: str, port: int) -> str:
    """Return the value of `listen.peers`, which takes a single address."""
    return listen_addresses(address, port)[-1 if ":" in address else 0]


def _networks_around(text: str) -> list[str]:
    """Return the private networks that the neighbors of an address are likely to be in.

    The result is empty for a public address, and never includes a cloud's metadata service.
    """
    if is_name(text):
        return list(_PRIVATE_NETWORKS)
    address = ip_address(text)
    if check_public_ip(text) is None:
        return []
    if address.is_loopback:
        return ["127.0.0.0/8" if address.version == 4 else "::1/128"]
    if any(address in ip_network(network) for network in _PRIVATE_NETWORKS):
        return list(_PRIVATE_NETWORKS)
    if address in _SHARED_ADDRESS_SPACE:  # used by Tailscale
        return list(map(str, sorted(_SHARED_ADDRESS_SPACE.address_exclude(_ALIBABA_METADATA))))
    return [str(ip_network((text, 24 if address.version == 4 else 48), strict=False))]


def _unique(*values: str) -> list[str]:
    return list(dict.fromkeys(values))


def _lines(tables: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    for table, values in tables.items():
        present = {name: value for name, value in values.items() if value is not None}
        if present:
            yield f"\n[{table}]" if table else ""
        for name, value in present.items():
            if comment := _COMMENTS.get(_dotted(table, name)):
                yield f"# {comment}"
            text = tomlkit.item(str(value) if isinstance(value, Path) else value).as_string()
            yield f"{name} = {text}"
