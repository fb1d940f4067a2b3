"""Records what a real installation of this version stores, as the baseline for upgrades.

    ./run python -m tests.support.release.golden [NAME]

This adds a folder to tests/data/golden, named after the current version by default. It never
replaces one. Logs and the files of NATS and Valkey themselves are left out.
"""

import json
import os
import shutil
import signal
import socket
import ssl
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from smartgw.features.changes.backup.archive import Backup
from smartgw.features.gateways.local.backup_key import BackupKey
from smartgw.features.kinds import load_kinds
from smartgw.machine.supervisor.main import load_machine
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine, static_site
from tests.support.paths import REPO
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT, free_port
from tests.support.state.backup_files import read_with_usage

GOLDEN = REPO / "tests/data/golden"
RELEASES = sorted(GOLDEN.glob("*/"))

_TEN_YEARS = 315_360_000
_ZONE = """$ORIGIN example.test.
$TTL 300
@ SOA ns1 hostmaster 1 7200 900 1209600 300
@ NS ns1
@ MX 10 mail.example.net.
@ TXT "v=spf1 mx -all"
ns1 A 192.0.2.53
www AAAA 2001:db8::10
"""
_RULES = {
    "routes": [
        {"name": "testers", "match": [{"cookies": {"beta": "1"}}], "to": "v2"},
        {"name": "all", "to": {"hosts": 95, "v2": 5}},
    ],
    "upstreams": {"v2": {"hosts": {"version": "2.*"}}},
}
_CONFIGURATION = {
    "manager": "platform",
    "tenants": {"acme": {"apps": 10}, "former": {}},
    "apps": {
        "shop": {"callers": ["keys"], "limit": 600, "labels": {"team": "checkout"}},
        "blog": {"tenant": "acme"},
        "chat": {"protocol": "llm", "callers": ["keys"]},
        "wiki": {"hostnames": ["wiki.example.test"]},
        "old": {},
    },
    "rules": {"blog": _RULES},
    "policies": {"acme/web": {"plugins": [{"compress": {}}]}},
    "domains": {"www.customer.test": {"app": "blog"}},
    "zones": {"example.test": {"text": _ZONE}},
}


def private_copy(release: Path, folder: Path) -> Path:
    """Copy a release's files with the permissions that keys need, which Git does not store."""
    copy = folder / release.name
    shutil.copytree(release, copy)
    for path in copy.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return copy


def backup_in(folder: Path) -> Backup:
    return read_with_usage(folder / "backup", BackupKey(folder / "machine/backup.key"))


def status_of(machine: InstalledMachine, name: str, path: str, token: str) -> int:
    """Send a bearer token to a name under the base domain. Return 0 if TLS fails."""
    hostname = f"{name}.{DOMAIN}"
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # recorded certificates expire
    request = f"GET {path} HTTP/1.1\r\nHost: {hostname}\r\nAuthorization: Bearer {token}\r\n\r\n"
    with (
        suppress(OSError),
        socket.create_connection((machine.address, machine.ports.https), WAIT_TIMEOUT) as plain,
        context.wrap_socket(plain, server_hostname=hostname) as connection,
    ):
        connection.sendall(request.encode())
        return int(connection.recv(12).split()[1])
    return 0


@contextmanager
def running_host(state: Path, *args: str) -> Iterator[Program]:
    """Run `smartgw host` with its files in a given folder."""
    host = Program([*SMARTGW, "host", *args], env={**os.environ, "XDG_STATE_HOME": str(state)})
    try:
        yield host
    finally:
        host.send_signal(signal.SIGKILL)
        host.communicate(WAIT_TIMEOUT)


def _run(machine: InstalledMachine, command: str) -> Any:
    code, output, errors = machine.run(*command.split(), "--json")
    assert code == 0, f"{command}: {errors}"
    return json.loads(output)


def _configure(machine: InstalledMachine, scratch: Path) -> None:
    api = machine.api
    api.post("/api/v3/changes", _CONFIGURATION)
    api.delete("/api/v3/apps/old")
    api.delete("/api/v3/tenants/former")
    api.put("/api/v3/secrets/stripe?tenant=acme", {"value": "correct-horse"})
    api.put("/api/v3/apps/blog/domain-target", {"enabled": True})
    files = write_certificate(scratch, names=["wiki.example.test"])
    upload = f"--certificate {files['certificate']} --key {files['key']}"
    _run(machine, f"certs upload wiki.example.test --no-renew {upload}")
    _run(machine, "budgets create research --month 50000000")
    _run(machine, "webhooks create https://ops.example.test/hooks --event domain.live")
    _run(machine, "gateways create edge-1 --tenant acme")


def _create_tokens(machine: InstalledMachine) -> dict[str, str]:
    return {
        "api_key": machine.api.post("/api/v3/keys", {"apps": ["shop"]})["key"],
        "api_token": machine.api.post("/api/v3/tokens", {"name": "ci", "ttl": _TEN_YEARS})["token"],
        "gateway": machine.invite(),
        "host": _run(machine, "invite host --app shop")["join"],
    }


def _cause_outage(machine: InstalledMachine, api_key: str) -> None:
    """Visit the shop, whose host is gone, until the history has its failed requests."""

    def is_recorded() -> bool:
        status_of(machine, "shop", "/", api_key)
        outages = machine.api.get("/api/v3/outages?app=shop")["outages"]
        return any(outage["app_id"] and outage["failed_requests"] for outage in outages)

    wait_until(is_recorded, timeout=120)


def _record(target: Path, scratch: Path) -> None:
    with InstalledMachine(scratch) as machine, static_site(scratch) as url:
        api = machine.api
        # With these settings, the installation stays off the internet, also when it is restored.
        machine.init("--cluster=east", "--acme-directory=local")
        _run(machine, "config set domains.resolvers=127.0.0.1:9")
        _configure(machine, scratch)
        tokens = _create_tokens(machine)
        direct = _run(machine, "invite host --app wiki")["join"]
        listen = f"--listen=127.0.0.1:{free_port()}"
        with (
            running_host(target / "host", url, "--id=shop-1", "--join", tokens["host"]),
            running_host(scratch, url, "--id=wiki-1", listen, "--join", direct),
        ):
            wait_until(lambda: status_of(machine, "shop", "/", tokens["api_key"]) == 200)
            wait_until(lambda: status_of(machine, "wiki", "/", "none") == 200)
            wait_until(lambda: "shop" in json.dumps(api.get("/api/v3/usage")), timeout=60)
            _run(machine, "hosts drain wiki-1")
            api.post("/api/v3/changes", {"rules": {"wiki": _RULES}, "rollout": "canary"})
            # Hosts store the cluster's keys only after a rotation.
            directory = f"--dir={machine.directory.root}"
            rotation = Program([*SMARTGW, "gateways", "rotate", "cluster-key", directory])
            assert rotation.wait(300) == 0, rotation.errors
            # The command follows the shared state, and the machine's files trail it.
            wait_until(lambda: not load_machine(machine.directory)[1].rotating)
        _cause_outage(machine, tokens["api_key"])
        _run(machine, f"backup create {target / 'backup'}")
        machine.stop()  # a gateway that stops saves what it holds in memory
    ignored = shutil.ignore_patterns("logs", "run", "valkey", "store-*")
    shutil.copytree(machine.directory.root, target / "machine", ignore=ignored)
    config = target / "machine/smartgw.toml"
    config.write_text(config.read_text().replace(str(machine.directory.root), "/var/lib/smartgw"))
    (target / "tokens.json").write_text(json.dumps(tokens, indent=2) + "\n")
    for kind, bucket in backup_in(target).buckets.items():
        entries = sorted(bucket.records.items())
        lines = (b"%s %s\n" % (key.encode(), entry.value or b"") for key, entry in entries)
        (target / f"{kind.label}.txt").write_bytes(b"".join(lines))


def main() -> None:
    load_kinds()
    version = tomllib.loads((REPO / "pyproject.toml").read_text())["project"]["version"]
    recorded = GOLDEN / (sys.argv[1] if sys.argv[1:] else version)
    if recorded.exists():
        sys.exit(f"{recorded} is released data; pass a new name, such as {version}-2")
    with tempfile.TemporaryDirectory() as scratch:
        target = Path(scratch, recorded.name)
        target.mkdir()
        _record(target, Path(scratch))
        shutil.copytree(target, recorded)
    print(recorded)


if __name__ == "__main__":
    main()
