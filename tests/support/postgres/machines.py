"""Gives simulated machines Debian's PostgreSQL, an app that uses it, and SSH access."""

import re
import secrets
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from tests.support.guides.reader import Command, Guide, Operator
from tests.support.machines.internet import Job, LinuxMachine
from tests.support.paths import REPO
from tests.support.processes.servers import find_binary

PEERS = {"shop-1": "shop-2", "shop-2": "shop-1"}
"""The guides' database servers, each with the server that `PEER` stands for there."""

# Machines share everything except /var/lib, so each one covers the package's other directories.
_INSTALL = """\
set -e
for folder in /etc/postgresql /var/log/postgresql /run/postgresql /dev/shm; do
    mount --mkdir -t tmpfs none $folder
done
install -d -o postgres ~postgres
cd ~postgres
runuser -u postgres -- openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
    -subj /CN=snakeoil -keyout tls.key -out tls.pem
pg_createcluster 15 main -- --no-sync
printf "ssl = on\\nssl_cert_file = '$PWD/tls.pem'\\nssl_key_file = '$PWD/tls.key'\\n" \
    > /etc/postgresql/15/main/conf.d/tls.conf
pg_ctlcluster 15 main start
"""


def for_installed_version(text: str) -> str:
    """Replace version 15 in commands and paths with this computer's version of PostgreSQL."""
    servers = Path("/usr/lib/postgresql").glob("*/bin/postgres")
    version = max(int(path.parents[1].name) for path in servers)
    return re.sub(r"\b15(?=[ /]main)", str(version), text)


@contextmanager
def run_postgres(machine: LinuxMachine) -> Iterator[None]:
    """Run an empty database with a self-signed certificate, as installing the package does."""
    machine.run(for_installed_version(_INSTALL))
    try:
        yield
    finally:
        # A server that is killed leaves its System V shared memory behind.
        machine.start(
            for_installed_version("pg_ctlcluster 15 main stop -m immediate")
        ).process.wait()


def for_server(operator: Operator, command: Command) -> Command:
    """Fill in the version and the peer's address in a guide's command."""
    return replace(command, line=_filled(operator, command.line, command.machine))


def _filled(operator: Operator, text: str, server: str) -> str:
    return for_installed_version(text).replace("PEER", operator[PEERS[server]].address)


def set_up_replica(operator: Operator, guide: Guide) -> None:
    """Follow the section "Set up the replica" of the second-cluster guide."""
    password = secrets.token_hex(32)

    def run(command: Command, stdin: str = "") -> None:
        command = replace(command, line=command.line.replace("PASSWORD", password))
        operator.run(for_server(operator, command), stdin)

    path = "/etc/postgresql/15/main/conf.d/replication.conf"
    on_both = [guide.next("pg_hba.conf"), guide.next(".pgpass")]
    for server in PEERS:
        settings = _filled(operator, guide.file(path), server)
        operator.save(server, for_installed_version(path), settings)
        for command in on_both:
            run(replace(command, machine=server))
    run(guide.next("restart"))
    run(guide.next("createuser"), stdin=f"{password}\n{password}\n")
    for fragment in ("stop", "mv", "pg_basebackup", "standby.signal", "start"):
        run(guide.next(fragment))


def create_table(machine: LinuxMachine) -> None:
    """Create the app's table. It has no unique key, so that a repeated write would be visible."""
    machine.run("runuser -u postgres -- createuser --superuser root && createdb root")
    query(machine, "CREATE TABLE writes (name text, digest text)")


def query(machine: LinuxMachine, statement: str) -> list[str]:
    """Return a statement's rows, with `|` between the columns."""
    return machine.run(f"psql -XAtqc {shlex.quote(statement)}").splitlines()


def start_app(machine: LinuxMachine) -> Job:
    """Start the app in `app.py`, and wait until it listens."""
    job = machine.start(f"cd {shlex.quote(str(REPO))} && exec python -m tests.support.postgres.app")
    job.wait_for("Running on")
    return job


def allow_ssh(operator: Operator, client: str, servers: Sequence[str]) -> None:
    """Let one machine log in to others as root, by their names."""
    machine = operator[client]
    home = machine.env["HOME"]
    new_key = "mkdir .ssh && ssh-keygen -q -t ed25519 -N '' -f .ssh/key && cat .ssh/key.pub"
    client_key = machine.run(new_key)
    config = f"IdentityFile {home}/.ssh/key\nUserKnownHostsFile {home}/.ssh/known_hosts\n"
    known_hosts = ""
    for name in servers:
        server = operator[name]
        config += f"Host {name}\nHostName {server.address}\n"
        known_hosts += f"{server.address} {server.run(new_key)}"
        operator.save(name, ".ssh/authorized_keys", client_key)
        server.start(
            f"mkdir -p /run/sshd && exec {find_binary('sshd')} -De -f /dev/null -h ~/.ssh/key "
            f"-oAuthorizedKeysFile={home}/.ssh/authorized_keys -oSetEnv=HOME={home} "
            "-oAuthenticationMethods=publickey -oStrictModes=no -oPidFile=none"
        ).wait_for("listening")
    operator.save(client, ".ssh/config", config)
    operator.save(client, ".ssh/known_hosts", known_hosts)
    # ssh ignores $HOME, and would read the configuration of this computer's root user.
    operator.save(
        client, "bin/ssh", f'#!/bin/sh\nexec {find_binary("ssh")} -F ~/.ssh/config "$@"\n'
    )
    machine.run("chmod +x bin/ssh")
    machine.env["PATH"] = f"{home}/bin:{machine.env['PATH']}"
