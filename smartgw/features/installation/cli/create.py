"""Creates the first machine of an installation, for `init` and `proxy`."""

import argparse
import secrets
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from smartgw.cli.errors import CommandError
from smartgw.features.installation.cli.setup import Arguments, prepare_machine
from smartgw.features.installation.machine.config import Tables, write_config
from smartgw.features.installation.machine.directory import MachineDirectory
from smartgw.features.installation.machine.keys import new_accounts
from smartgw.features.installation.machine.plan import MachinePlan
from smartgw.features.installation.membership import Membership
from smartgw.features.installation.records import Cluster, Installation
from smartgw_hosts import keyfile


def new_installation(args: argparse.Namespace, domain: str) -> Installation:
    """Return the record of a new installation with the `ACME_OPTIONS`. Raises CommandError."""
    account, system_account = new_accounts()
    return Installation(
        id=secrets.token_hex(8),
        domain=domain,
        acme_directory=args.acme_directory or "letsencrypt",
        acme_ca=_read_ca(args.acme_ca),
        email=args.email,
        nats_account=account,
        nats_system_account=system_account,
    )


def acme_arguments(args: argparse.Namespace, installation: Installation) -> Arguments:
    """Pair `ACME_OPTIONS` with the values of an installation. Raises CommandError."""
    return {
        "--email": (args.email, installation.email),
        "--acme-directory": (args.acme_directory, installation.acme_directory),
        "--acme-ca": (_read_ca(args.acme_ca), installation.acme_ca),
    }


def _read_ca(path: Path | None) -> str | None:
    """Return only the certificates in a PEM file, because the file may also contain a key."""
    if path is None:
        return None
    try:
        ssl.create_default_context(cafile=path)
        text = path.read_text(errors="replace")
    except ssl.SSLError:
        raise CommandError(f"--acme-ca: {path} contains no PEM certificates") from None
    except OSError as error:
        raise CommandError(f"--acme-ca: cannot read {path}: {error.strerror}") from None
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
    workers: int = 1,
    overrides: Tables | None = None,
) -> Membership:
    """Write everything that the supervisor needs. Shared keys that already exist are kept.

    Raises:
        OSError, KeyFileError: See `reporting_write_errors`.
    """
    machine = prepare_machine(directory, plan, cluster=cluster, state="active")
    for path in (directory.cluster_key, directory.encryption_key):
        if not path.exists():
            keyfile.generate(path)
    write_config(directory, installation, machine, workers=workers, overrides=overrides)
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
        raise CommandError(
            f"cannot use {error.filename or directory.root}: {error.strerror}"
        ) from None
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None
