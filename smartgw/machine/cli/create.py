"""Creates the first machine of an installation."""

import argparse
import secrets
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from smartgw.client.errors import CommandError, explain_file_error
from smartgw.features.changes.cli.config import parse_value
from smartgw.features.changes.cli.files import read_references
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import new_accounts
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import Cluster, Installation
from smartgw.machine.cli.setup import Arguments, prepare_machine
from smartgw.machine.supervisor.config import Tables, write_config, write_initial_settings
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.settings.load import check_shared_key
from smartgw.settings.model import settings_model
from smartgw.settings.scope import value_type
from smartgw_hosts import keyfile
from smartgw_hosts.text import read_text, trusting


def new_installation(domain: str) -> Installation:
    """Return the record of a new installation."""
    account, system_account = new_accounts()
    return Installation(
        id=secrets.token_hex(8),
        domain=domain,
        nats_account=account,
        nats_system_account=system_account,
    )


def chosen_settings(args: argparse.Namespace) -> Tables:
    """Return the shared settings that the options of `init` ask for. Raises CommandError."""
    tables: Tables = {
        "acme": {
            "directories": [args.acme_directory or "letsencrypt"],
            "email": args.email,
            "tls_ca": _read_ca(args.acme_ca),
        },
        "dashboard": {"public": args.dashboard or None},
    }
    for key, value in parse_set_options(args).items():
        table, _, name = key.rpartition(".")
        tables.setdefault(table, {})[name] = value
    return tables


def parse_set_options(args: argparse.Namespace) -> dict[str, Any]:
    """Return the values of `--set` by dotted key. Raises CommandError."""
    model = settings_model()
    values = {}
    for pair in args.set or ():
        key, _, text = pair.partition("=")
        if (problem := check_shared_key(model, key)) is not None:
            raise CommandError(f"--set: {key} {problem.fault}; {problem.fix}")
        values[key] = read_references(parse_value(key, text, value_type(model, key)), Path())
    return values


def settings_arguments(args: argparse.Namespace, settings: Mapping[str, Any]) -> Arguments:
    """Pair the options of `init` with shared settings by dotted key. Raises CommandError."""
    directories = settings.get("acme.directories") or [None]
    return {
        "--dashboard": (args.dashboard or None, settings.get("dashboard.public") or None),
        "--email": (args.email, settings.get("acme.email")),
        "--acme-directory": (args.acme_directory, directories[0]),
        "--acme-ca": (_read_ca(args.acme_ca), settings.get("acme.tls_ca")),
    }


def _read_ca(path: Path | None) -> str | None:
    """Return only the certificates in a PEM file, because the file may also contain a key."""
    if path is None:
        return None
    try:
        trusting(path)
        text = read_text(path)
    except OSError as error:
        raise CommandError(f"--acme-ca: {path}: {error.strerror}") from None
    bodies = (part.partition(ssl.PEM_FOOTER)[0] for part in text.split(ssl.PEM_HEADER)[1:])
    pem = "".join(f"{ssl.PEM_HEADER}{body}{ssl.PEM_FOOTER}\n" for body in bodies)
    if len(pem) > 32_768:  # it must fit into a record
        raise CommandError(f"--acme-ca: {path} is too large; keep only the ACME server's CA")
    return pem


def create_first_machine(
    directory: MachineDirectory,
    plan: MachinePlan,
    installation: Installation,
    *,
    cluster: str,
    overrides: Tables | None = None,
    is_restore: bool = False,
) -> Membership:
    """Write everything that the supervisor needs. Shared keys that already exist are kept.

    Args:
        overrides: Settings of the machine, and shared settings.
        is_restore: Whether the shared settings will come from a backup instead.

    Raises:
        OSError, KeyFileError: See `reporting_write_errors`.
    """
    machine = prepare_machine(directory, plan, cluster=cluster, state="active")
    for path in (directory.cluster_key, directory.encryption_key):
        if not path.exists():
            keyfile.generate(path)
    write_config(directory, installation, machine, workers=plan.workers, overrides=overrides)
    if not is_restore:
        write_initial_settings(directory, installation, machine, overrides or {})
    membership = Membership(
        installation=installation,
        clusters=(
            Cluster(id=cluster, keys=(keyfile.load(directory.cluster_key).public_key.text,)),
        ),
        machines=(machine,),
    )
    directory.save(machine.id, membership)
    return membership


@contextmanager
def reporting_write_errors(directory: MachineDirectory) -> Iterator[None]:
    """Convert the errors of reading and writing a machine's files to CommandError."""
    try:
        yield
    except PermissionError as error:
        raise CommandError(
            f"cannot use {error.filename}: permission denied; use sudo, or choose another directory"
        ) from None
    except OSError as error:
        raise CommandError(explain_file_error(error, directory.root)) from None
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None
