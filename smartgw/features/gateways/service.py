"""Reads and changes an installation's records in the shared state."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import (
    CLUSTERS,
    INSTALLATION_KEY,
    KINDS,
    MACHINES,
    NATS_USERS,
    ROTATIONS,
    Cluster,
    Installation,
    Machine,
    Rotation,
)
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import Record, key_of, kind_of
from smartgw.state.settings import SETTINGS_KEY, SharedSettings, stored_settings
from smartgw_hosts.shell import shell


def membership_of(state: ConfigState) -> Membership | None:
    """Return the installation's records, or None if it was not created by `smartgw init`."""
    installation = state.get(INSTALLATION_KEY, Installation)
    if installation is None:
        return None
    clusters = state.listed_records(CLUSTERS.prefix, Cluster)
    machines = state.listed_records(MACHINES.prefix, Machine)
    rotations = state.listed_records(ROTATIONS.prefix, Rotation)
    keys = (*_keys(state), *state.listed(ROTATIONS.prefix))
    return Membership(
        installation=with_current_domain(installation, stored_settings(state)),
        clusters=tuple(sorted(clusters, key=lambda cluster: cluster.id)),
        machines=tuple(sorted(machines, key=lambda machine: (machine.joined_at, machine.id))),
        rotations=tuple(sorted(rotations, key=lambda rotation: rotation.id)),
        has_direct_hosts=bool(state.listed(NATS_USERS.prefix)),
        revision=max(entry.revision for entry in map(state.stored, keys) if entry),
    )


def has_unreadable_records(state: ConfigState) -> bool:
    """Return whether `membership_of` would leave out a record that this version cannot read."""
    prefixes = {kind.prefix for kind in KINDS}
    return any(kind_of(key) in prefixes for key in state.unreadable)


def first_records(
    state: ConfigState, membership: Membership, settings: Mapping[str, Any] | None = None
) -> StateChange:
    """Return the change that stores a new one-machine installation.

    The change replaces the records of a restored backup, whose machines no longer exist. It is
    empty once the machine is stored, so that repeating it never undoes a later change.
    """
    (machine,) = membership.machines
    stored = state.get(key_of(machine), Machine)
    if stored is not None and stored.joined_at == machine.joined_at:
        return {}
    change: dict[str, Record | None] = dict.fromkeys(_keys(state))
    for record in (membership.installation, *membership.clusters, machine):
        change[key_of(record)] = record
    if settings and SETTINGS_KEY not in state.records:
        change[SETTINGS_KEY] = SharedSettings.of(settings)
    return change


def with_current_domain(installation: Installation, settings: SharedSettings) -> Installation:
    """Return the installation with its domain's successor, if the settings have replaced it."""
    domains = _domains_with_api(settings)
    if installation.domain in domains or not domains:
        return installation
    return replace(installation, domain=domains[0])


def check_installation_names(state: ConfigState, change: StateChange) -> None:
    """Raise ChangeRefused if a change leaves the installation without a domain and API hostname."""
    installation = state.get(INSTALLATION_KEY, Installation)
    if installation is None or SETTINGS_KEY not in change:
        return
    before = stored_settings(state)
    after = stored_settings(state.with_change(change)[0])
    if _domains_with_api(before) and not _domains_with_api(after):
        domain = with_current_domain(installation, before).domain
        raise ChangeRefused(
            "in_use",
            f"keep {domain} in base_domains and api.{domain} in hostnames, because hosts and "
            f"commands connect to that name; {replacement_hint(domain, 'NEW')}",
        )


def replacement_hint(old: str, new: str) -> str:
    """Return the advice on how to replace the installation's domain."""
    return shell(
        t"to replace the domain, run: smartgw config set base_domains+={new} "
        t"base_domains-={old} hostnames+=api.{new} hostnames-=api.{old}"
    )


def _domains_with_api(settings: SharedSettings) -> list[str]:
    """Return the base domains whose `api` name is one of the gateways' hostnames."""
    values = settings.values
    domains, hostnames = values.get("base_domains"), values.get("hostnames")
    if not isinstance(domains, list) or not isinstance(hostnames, list):
        return []
    return [domain for domain in domains if f"api.{domain}" in hostnames]


def with_report(
    machine: Machine,
    progress: Mapping[str, str],
    version: str,
    *,
    address: str | None,
    load_balancer: str,
    public_address: str | None,
    public_ipv6: str | None,
    http_port: int | None,
    https_port: int | None,
    dns_port: int | None,
) -> Machine:
    """Return a machine's record with the latest report of its supervisor."""
    return replace(
        machine,
        progress=tuple(sorted(progress.items())),
        version=version,
        address=address or machine.address,
        load_balancer=load_balancer,
        public_address=public_address or machine.public_address,
        public_ipv6=machine.public_ipv6 if public_ipv6 is None else public_ipv6,
        ports=replace(
            machine.ports,
            http=http_port or machine.ports.http,
            https=https_port or machine.ports.https,
            dns=dns_port,
        ),
    )


def _keys(state: ConfigState) -> list[str]:
    return [INSTALLATION_KEY, *state.listed(CLUSTERS.prefix), *state.listed(MACHINES.prefix)]
