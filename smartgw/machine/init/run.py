"""Sets up the first machine, starts it, and tells the operator what to do next."""

import argparse
import asyncio
import math
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from functools import cache
from typing import Any, Final

from smartgw.base.encryption import Encryptor
from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.client.errors import CommandError
from smartgw.client.local_gateway import machine_directory
from smartgw.client.output import print_error, print_result
from smartgw.features.apps.cli.access import read_password_hash, user_of
from smartgw.features.certificates.acme.accounts import LOCAL, candidate_cas
from smartgw.features.certificates.cli import read_dns_credentials, set_dns_provider
from smartgw.features.changes.backup.revived import Revived
from smartgw.features.gateways.local.backup_key import BackupKey
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import read_status
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import NO_DOMAIN, Installation, Machine
from smartgw.features.gateways.rotation.backup_signer import with_backup_key
from smartgw.features.gateways.service import replacement_hint, with_current_domain
from smartgw.machine.cli.create import (
    chosen_settings,
    create_first_machine,
    new_installation,
    parse_set_options,
    reporting_write_errors,
    settings_arguments,
)
from smartgw.machine.cli.options import directory_from
from smartgw.machine.cli.setup import (
    Arguments,
    detect_nat,
    dns_records,
    firewall_lines,
    firewall_rules,
    machine_arguments,
    nat_lines,
    plan_machine,
    reject_changes,
    unconfirmed_public_address,
)
from smartgw.machine.init import apps, container, recovery, shared_settings
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor import preflight, systemd
from smartgw.machine.supervisor.config import Tables, initial_values, read_initial_settings
from smartgw.machine.supervisor.integrity import restore_config
from smartgw.machine.supervisor.start import START_SECONDS, start, wait_for_discovery
from smartgw.state.settings import SharedSettings
from smartgw_certs.dns_provider import DnsProvider, ProviderFailed
from smartgw_hosts import keyfile
from smartgw_hosts.files import remove_file, write_atomic
from smartgw_hosts.shell import shell

_DEFAULT_CLUSTER: Final = "main"


def initialize(args: argparse.Namespace) -> int:
    directory = directory_from(args)
    source = None if args.restore is None else recovery.read(args.restore, args.backup_key)
    provider = _read_dns_provider(args)
    sharing = container.sharing_from(args)
    set_options = parse_set_options(args)
    read_hash = cache(read_password_hash)
    with reporting_write_errors(directory):
        is_new = directory.load() is None
        if is_new and args.policy and source is None and not args.auto_join:
            # Asked first, so that a mistake leaves nothing behind and no log hides the prompt.
            read_hash(_first_user(args.policy))
        adds_cluster = False
        if is_new and sharing is not None and sharing.auto_join:
            adds_cluster = container.join_unless_first(args, directory, sharing.store)
        machine_id, membership = directory.load() or set_up(args, directory, source)
        if is_new and not adds_cluster:  # a new cluster has yet to apply its options
            shared_settings.remember(directory, set_options)
    installation = membership.installation
    machine = MembershipOverrides(directory).with_addresses(membership).machine(machine_id)
    if machine is None:
        raise CommandError(
            f"this machine has left its installation; delete {directory.root} to start over"
        )
    old_domain, domain = _domains(args, directory, installation, in_container=sharing is not None)
    recovery.check_repeat(directory, installation, source)
    with reporting_write_errors(directory):
        restore_config(directory, membership, machine, args.workers)
        if directory.restore_pending.exists():
            directory.restore_pending.touch()  # the gateway waits only for a recent restore
    _reject_changed_options(args, directory, installation, machine)
    with reporting_write_errors(directory):
        if sharing is not None:
            sharing.save(directory)
        elif read_status(directory) is None:  # not when adding an app to a running container
            remove_file(directory.token_sharing)

    def on_ready(api: ApiEndpoint) -> None:
        revived = []
        if source is not None:
            revived = recovery.finish(directory, source, {app.name for app in args.app or ()})
        client = ApiClient(api)
        sites: list[apps.Site] = []
        # A container's command is its whole configuration. People type only what they add.
        defaults = (
            None
            if sharing is None
            else initial_values(installation, machine, chosen_settings(args))
        )
        with reporting_write_errors(directory):
            shared_settings.apply_changes(client, directory, set_options, defaults=defaults)
            if domain != old_domain:
                shared_settings.replace_domain(
                    client, old_domain, domain, _current_settings(api), chosen=set_options
                )
                if sharing is not None:
                    write_atomic(directory.domain_option, domain)
            if provider is not None:
                _store_dns_provider(api, domain, provider)
            if not is_new:
                apps.retry_certificates(client, domain, (app.name for app in args.app or ()))
            for app in args.app or ():
                apps.check_new_version(
                    client, directory, machine, app, compares=not args.skip_comparison
                )
                sites += apps.connect_app(
                    client, directory, machine, app, policy=args.policy, read_hash=read_hash
                )
        if systemd.is_installed(directory):
            wait_for_discovery(api)  # the command returns, and `smartgw status` is likely next
        settings = _current_settings(api) if source is None else source.settings.values
        current = with_current_domain(installation, SharedSettings.of(settings))
        _print_summary(args, directory, current, settings, machine, sites, revived=revived)
        apps.watch(client, directory, sites, print_urls=not args.json)

    # A container that exits is only started again, and may have to wait for the others anyway.
    timeout = START_SECONDS if sharing is None else math.inf
    start(directory, on_ready, foreground=args.foreground, timeout=timeout)
    return 0


def _domains(
    args: argparse.Namespace,
    directory: MachineDirectory,
    installation: Installation,
    *,
    in_container: bool,
) -> tuple[str, str]:
    """Return the base domain before and after this command. Raises CommandError."""
    domain = args.domain or installation.domain
    old_domain = NO_DOMAIN if installation.domain == NO_DOMAIN else domain
    if in_container and args.domain is not None:
        with reporting_write_errors(directory):
            old_domain = shared_settings.previous_domain(directory, first=old_domain)
    elif installation.domain not in (domain, NO_DOMAIN):
        # People repeat `init` to add an app, and a typo must not rename all the others.
        raise CommandError(
            f"this machine is already set up with --domain {installation.domain}, so nothing was "
            f"changed; {replacement_hint(installation.domain, domain)}"
        )
    return old_domain, domain


def _reject_changed_options(
    args: argparse.Namespace,
    directory: MachineDirectory,
    installation: Installation,
    machine: Machine,
) -> None:
    """Raise CommandError if the options conflict with how this machine was set up."""
    # A container repeats its first command forever, so later changes must not count as conflicts.
    initial = read_initial_settings(directory)
    if initial and args.join_file:
        raise CommandError(
            "this machine has created its own installation, so it cannot join another; "
            "remove the token, or delete the machine's volume with all its data"
        )
    reject_changes(
        directory,
        {
            **_network_arguments(args, installation),
            **(settings_arguments(args, initial) if initial else {}),
            "--cluster": (args.cluster, machine.cluster),
            **machine_arguments(args, directory, machine),
        },
    )


def _first_user(policy: str) -> str:
    """Return the person that `--policy` names for a new installation. Raises CommandError."""
    if (user := user_of(policy)) is None:
        raise CommandError(
            f"a new installation has no policy {policy}; pass --policy user:NAME for a password, "
            "or omit --app, create the policy, and then repeat this command"
        )
    return user


def _read_dns_provider(args: argparse.Namespace) -> DnsProvider | None:
    if args.dns_provider is None:
        return None
    provider = DnsProvider(args.dns_provider, read_dns_credentials(args.dns_credentials))
    try:
        asyncio.run(provider.validate())
    except ProviderFailed as error:
        raise CommandError(f"--dns-provider: {error}") from None
    return provider


def _store_dns_provider(api: ApiEndpoint, domain: str, provider: DnsProvider) -> None:
    try:
        set_dns_provider(ApiClient(api), domain, provider.name, provider.options)
    except CommandError as error:
        raise CommandError(
            f"--dns-provider: {error}; check the credentials, and run this command again"
        ) from None


def _current_settings(api: ApiEndpoint) -> dict[str, Any]:
    settings = ApiClient(api).get("/api/v3/settings")["settings"]
    return {item["key"]: item["value"] for item in settings}


def _uses_local_ca(installation: Installation, settings: Mapping[str, Any]) -> bool:
    return candidate_cas(settings.get("acme.directories", ()), installation.domain) == (LOCAL,)


def set_up(
    args: argparse.Namespace,
    directory: MachineDirectory,
    source: recovery.Source | None,
    *,
    overrides: Tables | None = None,
) -> tuple[str, Membership]:
    """Check the machine, and then write its files."""
    plan = plan_machine(args)
    tables = chosen_settings(args)
    for name, values in (overrides or {}).items():
        tables.setdefault(name, {}).update(values)
    if source is None:
        installation = new_installation(args.domain)
        installation = replace(
            installation,
            host_networks=tuple(args.host_network or ()),
        )
        cluster = args.cluster or _DEFAULT_CLUSTER
    else:
        if args.set:
            raise CommandError(
                "the backup has the settings; omit --set, and use smartgw config set"
            )
        installation = source.installation
        cluster = source.choose_cluster(args.cluster)
        arguments = {
            "--domain": (args.domain, installation.domain),
            **_network_arguments(args, installation),
            **settings_arguments(args, source.settings.values),
        }
        for flag, (given, saved) in arguments.items():
            if given not in (None, saved):
                raise CommandError(f"{flag} differs from the backup's setting; omit {flag}")
    for warning in preflight.check_machine(directory, plan, as_service=not args.foreground):
        print_error("smartgw init", f"warning: {warning}")
    plan = detect_nat(args, plan, installation.domain)

    directory.create()
    if source is None:
        if not directory.backup_key.exists():
            keyfile.generate(directory.backup_key)
        key = BackupKey(directory.backup_key)
    else:
        recovery.prepare(directory, source, cluster)
        key = source.key
    encryptor = Encryptor([keyfile.load_or_generate(directory.encryption_key)])
    installation = with_backup_key(installation, key.public, key.signer_seed, encryptor)
    return plan.id, create_first_machine(
        directory,
        plan,
        installation,
        cluster=cluster,
        overrides=tables,
        is_restore=source is not None,
    )


def _network_arguments(args: argparse.Namespace, installation: Installation) -> Arguments:
    networks = args.host_network and " ".join(args.host_network)
    return {"--host-network": (networks, " ".join(installation.host_networks) or None)}


def _print_summary(
    args: argparse.Namespace,
    directory: MachineDirectory,
    installation: Installation,
    settings: Mapping[str, Any],
    machine: Machine,
    sites: Sequence[apps.Site],
    *,
    revived: Sequence[Revived],
) -> None:
    resolved = preflight.resolve_wildcard(installation.domain)
    has_dashboard = settings.get("dashboard.public")
    has_backup_key = directory.backup_key.exists()
    summary = {
        "machine": machine.id,
        "cluster": machine.cluster,
        "domain": installation.domain,
        "dir": str(directory.root),
        "dns_records": [
            {"name": name, "type": kind, "value": value, "exists": value in resolved}
            for name, kind, value in dns_records(installation.domain, machine)
        ],
        "firewall": firewall_rules(machine),
        "urls": [site.url for site in sites],
        "dashboard": apps.https_url(installation.api_hostname, machine) if has_dashboard else None,
        "backup_key": str(directory.backup_key) if has_backup_key else None,
        "revived": [asdict(credential) for credential in revived],
    }
    lines = [
        f"Gateway {machine.id} is running in cluster {machine.cluster}.",
        f"Its settings are in {directory.config}",
        "",
        *_dns_lines(installation, settings, machine, resolved),
        "",
        *firewall_lines(machine),
    ]
    if args.token_store is not None:
        # A container's own address and ports mean nothing outside its network.
        del lines[2:]
        if (domain := settings["base_domains"][0]) != NO_DOMAIN:
            lines.append(f"Point *.{domain} to the address that leads to its HTTP and HTTPS ports.")
    if has_backup_key:
        lines += [
            "",
            "Move the backup key to a safe place. `smartgw init --restore` will need it:",
            f"  {directory.backup_key}",
        ]
    # Commands are printed unwrapped, so that they can be copied.
    sudo = "sudo " if os.environ.get("SUDO_UID") else ""
    is_default = directory.root == machine_directory(None)
    option = "" if is_default else shell(t" --dir {directory.root}")
    print_result(args, summary, lines)
    if not args.json:
        if installation.domain != NO_DOMAIN and _uses_local_ca(installation, settings):
            print("\nCertificates come from the built-in CA. Clients must trust its root:")
            print(f"  {sudo}smartgw certs root{option} > root.pem")
        if has_dashboard:
            print(f"\nSign in to the dashboard at {summary['dashboard']} with a token from:")
            print(f"  {sudo}smartgw tokens create NAME{option}")
        if args.token_store is None:
            which = "an app on another machine" if sites else "an app"
            print(f"\nNext, connect {which}:\n  {sudo}smartgw invite host --app NAME{option}")
            print("Or serve labeled Docker containers:")
            print(f"  {sudo}smartgw invite host --docker --app NAME{option}")
            print(f"Or add a gateway:\n  {sudo}smartgw invite gateway{option}")
        if sites:
            print("", *dict.fromkeys(site.access for site in sites), sep="\n")
            print("\nWaiting for your apps and their certificates ...")
    sys.stdout.flush()


def _dns_lines(
    installation: Installation, settings: Mapping[str, Any], machine: Machine, resolved: set[str]
) -> Iterator[str]:
    records = dns_records(installation.domain, machine)
    if not records:
        yield f"*.{installation.domain} needs no DNS record, and works only on this machine."
        return
    missing = [(name, kind, value) for name, kind, value in records if value not in resolved]
    if machine.public_address in resolved:
        yield f"DNS is set up: *.{installation.domain} points to {machine.public_address}."
        for name, kind, value in missing:
            yield f"For IPv6 clients, add:  {name}.  {kind}  {value}"
        return
    if public := unconfirmed_public_address(machine, resolved):
        yield f"*.{installation.domain} points to {public}, but this machine did not answer there."
        yield "If that is its public address, open ports 80 and 443 in its firewall, and then run:"
        yield shell(t"  smartgw gateways set-address --public-address {public}")
        yield "Otherwise, change DNS as follows."
    what, when = (
        ("this DNS record", "it exists")
        if len(missing) == 1
        else ("these DNS records", "they exist")
    )
    if _uses_local_ca(installation, settings):
        yield f"Create {what}:"
    else:
        yield f"Create {what}. Certificates are ordered within minutes once {when}:"
    yield from (f"  {name}.  {kind}  {value}" for name, kind, value in missing)
    if resolved:
        yield f"The name currently points to {', '.join(sorted(resolved))}."
        yield "If that is a CDN, keep the record and make this machine the CDN's origin."
    if not public:
        yield from nat_lines(machine)
