"""Runs the setup of docs/start/production.md as one process tree, so that all of it is measured.

This program starts the machines with `smartgw init` and `smartgw join`, and then replaces itself
with the tunneled host. Only the addresses, ports and two limits differ from the defaults.
"""

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from smartgw.base.os.parent import die_with
from smartgw.machine.cli.options import DEFAULT_PORTS
from tests.bench.cases import APP, BASE_DOMAIN
from tests.bench.site import Launch, Site
from tests.support.processes.servers import free_port

_SMARTGW = (sys.executable, "-m", "smartgw")
_ROLES = {"serve": "gateway", "worker": "worker", "host": "host"}
_RATE_LIMIT = 1_000_000
"""Requests per minute. Every request is counted, but none is rejected."""
_ONE_CLIENT_ADDRESS = "limits.connections_per_address=10000"
"""The load generator opens all of its connections from one address."""
_HOME_VARIABLES = ("HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME")
"""Overridden to keep the host's key and the CLI's contexts out of the user's home directory."""


def installation(site: Site, *, machines: int) -> Launch:
    """Launch an installation and its host. The last machine listens on the site's ports.

    The first machine runs the primary Valkey, so with three machines, the requests go to one of the
    two that reach Valkey over the network.
    """
    command = [
        sys.executable,
        "-m",
        "tests.bench.installation",
        f"--folder={site.folder}",
        f"--machines={machines}",
        f"--https-port={site.tls_port}",
        f"--internal-port={site.internal_port}",
        f"--upstream-port={site.upstream_port}",
    ]
    return Launch(command, dict.fromkeys(_HOME_VARIABLES, str(site.folder)))


def counter(site: Site, name: str) -> float:
    """Return an unlabeled counter of the gateway that receives the requests."""
    url = f"http://127.0.0.1:{site.internal_port}/metrics"
    with urllib.request.urlopen(url, timeout=30) as response:
        (value,) = re.findall(rf"^{name} (\S+)$", response.read().decode(), re.MULTILINE)
    return float(value)


def local_fallback_share(site: Site) -> float:
    """Return the share of rate limit checks that skipped Valkey, and so cost less than usual."""
    fallbacks = counter(site, "smartgw_rate_limit_local_fallbacks_total")
    deferred = counter(site, "smartgw_rate_limit_deferred_requests_total")
    return fallbacks / max(1, fallbacks + deferred + counter(site, "smartgw_redis_checks_total"))


def start_machine(
    command: Sequence[str], directory: Path, ports: dict[str, int]
) -> subprocess.Popen[bytes]:
    """Run `init` or `join`, and return the supervisor once it has printed its result."""
    options = [f"--dir={directory}", f"--id={directory.name}", "--address=127.0.0.1"]
    for name in DEFAULT_PORTS:
        options.append(f"--port={name}={ports.get(name) or free_port()}")
    supervisor = subprocess.Popen(
        [*_SMARTGW, *command, *options, "--foreground", "--json"],
        stdout=subprocess.PIPE,
        preexec_fn=partial(die_with, os.getpid()),
    )
    assert supervisor.stdout is not None
    if not supervisor.stdout.readline():
        sys.exit(f"smartgw {command[0]} failed on {directory.name}")
    # The pipe must stay open after this process has become the host.
    os.set_inheritable(supervisor.stdout.fileno(), True)
    return supervisor


def role(pid: int) -> str:
    """Return what a process does, such as "gateway" or "nats-server"."""
    words = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ").split()
    if words[0] not in (sys.executable, "smartgw"):
        return Path(words[0]).name
    return next((_ROLES[word] for word in words if word in _ROLES), "supervisor")


def run_on(directory: Path, *command: str) -> bytes:
    return subprocess.check_output([*_SMARTGW, *command, f"--dir={directory}", "--json"])


def invite(directory: Path, *arguments: str) -> str:
    return str(json.loads(run_on(directory, "invite", *arguments))["join"])


@contextlib.contextmanager
def running(
    folder: Path,
    upstream_port: int,
    *,
    machines: int,
    workers: int | None,
    ports: dict[str, int] | None = None,
) -> Iterator[dict[str, int]]:
    """Run the machines and a tunneled host as children. Yield the root process of each, by name.

    The first machine listens on `ports`, and its directory is `gw-1` in `folder`.
    """
    os.environ.update(dict.fromkeys(_HOME_VARIABLES, str(folder)))
    first = folder / "gw-1"
    roots: dict[str, int] = {}
    with contextlib.ExitStack() as stack:
        for number in range(1, machines + 1):
            command = (
                ["join", invite(first, "gateway")] if roots else ["init", "--domain", BASE_DOMAIN]
            )
            if workers is not None:
                command.append(f"--workers={workers}")
            fixed = ports if ports and not roots else {}
            supervisor = stack.enter_context(start_machine(command, folder / f"gw-{number}", fixed))
            stack.callback(supervisor.kill)
            roots[f"gw-{number}"] = supervisor.pid
        token = invite(first, "host", "--app", APP)
        host = stack.enter_context(
            subprocess.Popen(
                [*_SMARTGW, "host", f"http://127.0.0.1:{upstream_port}", "--join", token],
                stdout=subprocess.DEVNULL,
                preexec_fn=partial(die_with, os.getpid()),
            )
        )
        stack.callback(host.kill)
        yield roots | {"host": host.pid}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, required=True)
    for flag in ("--machines", "--https-port", "--internal-port", "--upstream-port"):
        parser.add_argument(flag, type=int, required=True)
    options = parser.parse_args()
    directories = [options.folder / f"gw-{index + 1}" for index in range(options.machines)]
    first = directories[0]
    site_ports = {"https": options.https_port, "internal": options.internal_port}
    supervisors = []
    for directory in directories:
        if directory == first:
            command = ["init", "--domain", BASE_DOMAIN, "--set", _ONE_CLIENT_ADDRESS]
        else:
            command = ["join", invite(first, "gateway")]
        # The other proxies also run one worker.
        command.append("--workers=1")
        ports = site_ports if directory == directories[-1] else {}
        supervisors.append(start_machine(command, directory, ports))
    token = invite(first, "host", "--app", APP)
    run_on(first, "apps", "set", APP, f"--limit={_RATE_LIMIT}", "--wait")
    host = [*_SMARTGW, "host", f"http://127.0.0.1:{options.upstream_port}", "--join", token]
    os.execv(sys.executable, host)


if __name__ == "__main__":
    main()
