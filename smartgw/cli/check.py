"""`smartgw config check`: reports every error in a configuration.

The command also validates the cluster list, and test-runs the Python plugins. It opens no
network connections.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from pathlib import Path

from smartgw.cli.config import load_config
from smartgw.client.credentials import current_user_ids
from smartgw.client.local_gateway import CONFIG_VARIABLE
from smartgw.client.output import report, with_label
from smartgw.client.parser import JSON, Command, argument
from smartgw.features.certificates.settings import CertsConfig
from smartgw.features.dns.settings import DnsConfig
from smartgw.features.gateways.clusters.problems import directory_findings
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.ports import port_problems
from smartgw.proxy.plugins.python.process import command
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.settings.gateway import Settings
from smartgw.settings.load import ConfigError, ConfigProblem
from smartgw.settings.scope import split_settings
from smartgw.telemetry.problem import Subject, SubjectKind, render_finding
from smartgw_hosts import keyfile
from smartgw_hosts.ownership.clusters import ListRefused, parse
from smartgw_hosts.text import read_text

EXAMPLES = """\
Validates the same settings that `smartgw serve` would load: the file, overridden by SMARTGW_*
environment variables. For example, SMARTGW_PROCESSES__DRAIN_TIMEOUT=5 sets drain_timeout in
[processes]; separate list items with commas. Each error is printed with its file, line, key and a
suggested fix. The exit code is 1 if there are errors.

examples:
  smartgw config check --config /etc/smartgw/smartgw.toml
  SMARTGW_CONFIG=smartgw.toml smartgw config check --json
"""


def run(args: argparse.Namespace) -> int:
    problems: tuple[ConfigProblem, ...] = ()
    summary: list[str] = []
    settings = None
    try:
        settings = load_config(args.config, os.environ, thorough=True)
    except ConfigError as error:
        problems = error.problems
    else:
        clusters, cluster_problems = _check_clusters(settings)
        plugins, findings = _check_plugins(settings, args.config)
        problems = cluster_problems + findings
        summary = [*_summary(settings), *clusters, *plugins]
    problems += _check_ports(args.config)
    if args.json:
        settings_json = None
        if settings and not problems:
            settings_json, _ = split_settings(type(settings), settings.model_dump(mode="json"))
        problems_json = [asdict(problem) for problem in problems]
        print(
            json.dumps({"ok": not problems, "problems": problems_json, "settings": settings_json})
        )
    elif problems:
        report(map(str, problems), sys.stdout)
        print(f"{len(problems)} problem{'s' * (len(problems) != 1)}", file=sys.stderr)
    else:
        report(summary, sys.stdout)
    return 1 if problems else 0


def _check_clusters(settings: Settings) -> tuple[list[str], tuple[ConfigProblem, ...]]:
    """Return summary lines for the cluster list, and any errors in its file.

    A missing file is not an error, because a gateway can start without it.
    """
    peers, seed = settings.peers, settings.identity.seed_file
    if peers.validators:
        return [f"  clusters   from {', '.join(peers.validators)}"], ()
    if peers.file is None or seed is None:
        return [], ()
    try:
        cluster_list = parse(read_text(peers.file).encode(), strict=True)
    except FileNotFoundError as error:
        return [
            f"  clusters   {peers.file}: {error.strerror}; running standalone until the file exists"
        ], ()
    except (OSError, ListRefused) as error:
        fault = getattr(error, "strerror", None) or str(error)
        return [], (
            ConfigProblem(
                str(peers.file), "", None, fault, "see docs/reference/cluster-directory.md"
            ),
        )
    view = ClusterView(
        Mode.FRESH if cluster_list.voters else Mode.UNKNOWN, settings.cluster, cluster_list
    )
    lines = [
        (
            f"  clusters   {peers.file}: {', '.join(cluster_list.voters) or 'none'}; hash "
            f"{cluster_list.directory_hash}"
        )
    ]
    key = keyfile.load(seed).public_key
    subject = Subject(SubjectKind.CLUSTER, settings.cluster)
    findings = directory_findings(view, key, str(peers.file), "")
    lines += [f"  WARNING    {render_finding(finding, subject).message}" for finding in findings]
    return lines, ()


def _check_ports(config: Path | None) -> tuple[ConfigProblem, ...]:
    """Compare the file with the machine's ports, if it is the one in a machine's directory."""
    if not (path := config or os.environ.get(CONFIG_VARIABLE)):
        return ()
    file = Path(path).absolute()
    directory = MachineDirectory(file.parent)
    return tuple(port_problems(directory)) if file == directory.config else ()


def _is_controlled_by_another_user(config: Path) -> bool:
    """Return whether this process is root, and someone else can change the configuration."""
    owners = {config.stat().st_uid, config.parent.stat().st_uid}
    return os.geteuid() == 0 and not owners <= current_user_ids()


def _check_plugins(
    settings: Settings, config: Path | None
) -> tuple[list[str], tuple[ConfigProblem, ...]]:
    """Run each Python plugin on a sample request, and return summary lines and errors.

    The plugin runs without its settings, so failing the sample request is not an error.
    """
    folder = settings.plugins.dir
    if folder is None:
        return [], ()
    path = config or os.environ.get(CONFIG_VARIABLE)
    if path and _is_controlled_by_another_user(Path(path)):
        # A compromised gateway could name its own code in the file, and have root run it.
        text = "plugins were not run, because another user owns this file; check it as that user"
        return list(_labeled_lines("WARNING", [text])), ()
    sample: dict[str, object] = {
        "hook": "before_request",
        "method": "GET",
        "target": "/",
        "fields": "Host: localhost",
        "hostname": "localhost",
        "scheme": "http",
        "client": "127.0.0.1",
        "route": None,
        "variables": {},
        "settings": {},
    }
    call = json.dumps(sample).encode() + b"\n"
    lines, findings = [], []
    for file in sorted(folder.glob("*.py")):
        process = subprocess.run(
            command(file, settings.plugins), input=call, capture_output=True, timeout=60
        )
        *_, last = ("no output", *process.stderr.decode(errors="replace").split("\n")[:-1])
        hooks, *results = [json.loads(line) for line in process.stdout.splitlines()] or [[]]
        if not hooks:
            fix = "define before_request, response or error"
            findings.append(ConfigProblem(str(file), "", None, last, fix))
        else:
            note = (
                f"; test run without settings: {last}"
                if not results or "failed" in results[0]
                else ""
            )
            lines.append(f"  plugin     {file.name}: {', '.join(hooks)}{note}")
    return lines, tuple(findings)


def _summary(settings: Settings) -> Iterator[str]:
    yield f"ok: gateway {settings.gateway} of cluster {settings.cluster}"
    listen = settings.listen
    listeners = [
        *listen.http,
        *(f"https {address}" for address in listen.https),
        *(f"edge {address}" for address in listen.edge),
        *(f"private {address}" for address in listen.private),
        *([f"pool {listen.pool}"] if listen.pool else []),
        *([f"peers {listen.peers}"] if listen.peers else []),
        *(f"dns {address}" for address in settings.section(DnsConfig).listen),
        f"internal {listen.internal}",
    ]
    yield from _labeled_lines("listens", listeners)
    yield from _labeled_lines("nats", settings.nats.servers)
    if settings.redis.servers:
        yield from _labeled_lines("redis", map(_without_credentials, settings.redis.servers))
    if settings.section(CertsConfig).files:
        yield from _labeled_lines(
            "certs", [files.certificate for files in settings.section(CertsConfig).files]
        )
    yield from _labeled_lines("hosts in", settings.host_networks)
    yield f"  access log {settings.log.access}"


def _without_credentials(url: str) -> str:
    return re.sub(r"(?<=://).*@", "", url)


def _labeled_lines(name: str, values: Iterable[object]) -> list[str]:
    return with_label(f"  {name:<10} ", ", ".join(map(str, values)))


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--config",
            metavar="FILE",
            type=Path,
            help="configuration file (default: $SMARTGW_CONFIG)",
        ),
        JSON,
    ),
    run=run,
)
