"""The `smartgw` command line: the table of commands and the top-level help.

Exit codes: 0 success, 1 failure, 2 usage error. Only the requested command's module is imported,
and `smartgw --help` imports none of them.
"""

import argparse
import importlib
import os
import sys
from collections.abc import Sequence
from enum import Enum
from functools import partial
from typing import NamedTuple, cast
lazy from pathlib import Path

from smartgw.base.build.extras import install_command
from smartgw.client.errors import CommandError, explain_uncaught
from smartgw.client.output import print_error
from smartgw.client.parser import Command, Parser
from smartgw_hosts import system
lazy from smartgw.cli.config import load_config
lazy from smartgw.settings.gateway import Settings


class Group(Enum):
    """A section of `smartgw --help`. The value is its heading."""

    START = "Get started"
    INSPECT = "Monitor and troubleshoot"
    DEPLOY = "Deploy configuration"
    MANAGE = "Manage resources"
    OPERATE = "Operate clusters"
    HIDDEN = ""


class Entry(NamedTuple):
    """A command's entry in `COMMANDS`.

    Attributes:
        location: Where the command is declared: MODULE (for its `COMMAND`) or MODULE:NAME.
            Empty if it only groups `SUBCOMMANDS`.
        group: Its section in `smartgw --help`.
        summary: A one-line description, without a final period.
        extras: The package extras that the command needs, separated by commas.
    """

    location: str
    group: Group
    summary: str
    extras: str = ""


class Subcommand(NamedTuple):
    """A command's entry in `SUBCOMMANDS`. The attributes are those of `Entry`."""

    location: str
    summary: str
    extras: str = ""


COMMANDS = {
    "init": Entry(
        "smartgw.machine.init.main",
        Group.START,
        "Create an installation, with this machine as its first gateway",
        extras="gateway,embedded",
    ),
    "invite": Entry(
        "smartgw.cli.host.invite",
        Group.START,
        "Create a token that lets a gateway or host join",
    ),
    "join": Entry(
        "smartgw.machine.cli.join",
        Group.START,
        "Add this machine to an installation as a gateway",
        extras="gateway,embedded",
    ),
    "host": Entry(
        "smartgw.cli.host.main", Group.START, "Connect an app on this machine to the gateways"
    ),
    "login": Entry(
        "smartgw.cli.login:LOGIN",
        Group.START,
        "Log in to an installation, switch between them, or log out",
    ),
    "demo": Entry(
        "smartgw.cli.demo.main",
        Group.START,
        "Run a complete local installation to try things out",
        extras="gateway,embedded",
    ),
    "status": Entry(
        "smartgw.cli.status",
        Group.INSPECT,
        "Show problems, cluster health and recent events",
    ),
    "explain": Entry(
        "smartgw.features.traffic.cli.explain",
        Group.INSPECT,
        "Show why a request failed, or how a URL is handled",
    ),
    "requests": Entry(
        "smartgw.features.traffic.cli.requests", Group.INSPECT, "List or follow recent requests"
    ),
    "dashboard": Entry(
        "smartgw.features.dashboard.cli.dashboard", Group.INSPECT, "Open the web dashboard"
    ),
    "usage": Entry(
        "smartgw.features.usage.cli.usage", Group.INSPECT, "Report requests, tokens and cost"
    ),
    "debug": Entry("", Group.INSPECT, "Low-level tools for DNS, buckets and keys"),
    "version": Entry("smartgw.cli.version", Group.INSPECT, "Show version and build information"),
    "apply": Entry(
        "smartgw.features.changes.cli.commands:APPLY",
        Group.DEPLOY,
        "Apply configuration from files",
    ),
    "diff": Entry(
        "smartgw.features.changes.cli.commands:DIFF",
        Group.DEPLOY,
        "Preview the changes that apply would make",
    ),
    "history": Entry(
        "smartgw.features.changes.cli.commands:CHANGES",
        Group.DEPLOY,
        "List recent configuration changes",
    ),
    "rollback": Entry(
        "smartgw.features.changes.cli.commands:ROLLBACK",
        Group.DEPLOY,
        "Undo a configuration change",
    ),
    "rollouts": Entry(
        "smartgw.features.rollouts.cli", Group.DEPLOY, "Monitor, promote and abort staged rollouts"
    ),
    "config": Entry(
        "smartgw.features.changes.cli.config", Group.DEPLOY, "Show, change and check the settings"
    ),
    "apps": Entry(
        "smartgw.features.apps.cli.apps",
        Group.MANAGE,
        "Add apps, and manage their settings and rules",
    ),
    "domains": Entry("smartgw.features.domains.cli", Group.MANAGE, "Manage custom domains"),
    "certs": Entry("smartgw.features.certificates.cli", Group.MANAGE, "Manage TLS certificates"),
    "zones": Entry(
        "smartgw.features.dns.cli.zones",
        Group.MANAGE,
        "Manage DNS zones and records",
        extras="terminal",
    ),
    "models": Entry(
        "smartgw.features.models.cli.models", Group.MANAGE, "Manage LLM catalogs and their models"
    ),
    "api-keys": Entry(
        "smartgw.features.credentials.keys.cli.keys",
        Group.MANAGE,
        "Manage the API keys that clients use to call apps",
    ),
    "budgets": Entry(
        "smartgw.features.usage.cli.budgets",
        Group.MANAGE,
        "Show remaining budgets, and share budgets among API keys",
    ),
    "tokens": Entry(
        "smartgw.features.credentials.tokens.cli", Group.MANAGE, "Manage API tokens and join tokens"
    ),
    "policies": Entry(
        "smartgw.features.apps.cli.policies", Group.MANAGE, "Define who may use your apps"
    ),
    "secrets": Entry(
        "smartgw.features.tenants.cli.secrets", Group.MANAGE, "Manage the secrets that plugins use"
    ),
    "webhooks": Entry(
        "smartgw.features.webhooks.cli", Group.MANAGE, "Send events to your own endpoints"
    ),
    "tenants": Entry(
        "smartgw.features.tenants.cli.tenants", Group.MANAGE, "Manage tenants and their quotas"
    ),
    "hosts": Entry(
        "smartgw.features.hosts.cli.hosts",
        Group.OPERATE,
        "List, drain and revoke the hosts that serve apps",
    ),
    "gateways": Entry(
        "smartgw.features.gateways.cli",
        Group.OPERATE,
        "List, drain and remove gateways, and rotate their keys",
    ),
    "backup": Entry(
        "smartgw.cli.backup",
        Group.OPERATE,
        "Create, verify and restore backups",
        extras="gateway",
    ),
    "upgrade": Entry(
        "smartgw.machine.cli.upgrade",
        Group.OPERATE,
        "Upgrade this machine to the newly installed version",
        extras="gateway,embedded",
    ),
    "serve": Entry(
        "smartgw.cli.serve",
        Group.OPERATE,
        "Run a gateway from a configuration file",
        extras="gateway",
    ),
    "compile": Entry(
        "smartgw.cli.compile",
        Group.HIDDEN,
        "Compile the data path and discovery to native code",
        extras="native",
    ),
    "completion": Entry(
        "smartgw.cli.completion",
        Group.HIDDEN,
        "Print a shell completion script",
        extras="terminal",
    ),
    "controller": Entry(
        "smartgw.kubernetes.cli.controller",
        Group.HIDDEN,
        "Serve Kubernetes Ingress and Gateway API objects",
        extras="gateway,kubernetes",
    ),
    "run": Entry(
        "smartgw.machine.cli.run",
        Group.HIDDEN,
        "Run this machine's gateway, NATS and Valkey",
        extras="gateway,embedded",
    ),
    "worker": Entry(
        "smartgw.cli.worker", Group.HIDDEN, "Run a worker process (internal)", extras="gateway"
    ),
}

SUBCOMMANDS: dict[str, Subcommand] = {
    "apps rules": Subcommand(
        "smartgw.features.apps.cli.rules",
        "Manage an app's routes, upstreams and plugins",
        extras="terminal",
    ),
    "apps links": Subcommand(
        "smartgw.features.sign_in.links.cli", "Share a private app with a link that signs in"
    ),
    "apps owner": Subcommand(
        "smartgw.features.gateways.clusters.cli", "Show which cluster owns an app"
    ),
    "host docker": Subcommand(
        "smartgw.cli.host.main:DOCKER", "Serve this machine's labeled containers"
    ),
    "host directory": Subcommand(
        "smartgw.cli.host.main:DIRECTORY", "Serve an app for each file in a directory"
    ),
    "host kubernetes": Subcommand(
        "smartgw.cli.host.main:KUBERNETES", "Serve this node's pods of labeled Services"
    ),
    "login list": Subcommand("smartgw.cli.login:LIST", "List the saved contexts"),
    "login use": Subcommand("smartgw.cli.login:USE", "Change the current context"),
    "login logout": Subcommand("smartgw.cli.login:LOGOUT", "Remove a saved context"),
    "hosts revoke": Subcommand(
        "smartgw.cli.host.enroll:REVOKE", "Stop trusting a host, and disconnect it"
    ),
    "hosts enroll": Subcommand("smartgw.cli.host.enroll:ENROLL", "Trust a host by its public key"),
    "hosts enrollments": Subcommand(
        "smartgw.cli.host.enroll:LIST", "List trusted hosts, running or not"
    ),
    "status events": Subcommand("smartgw.cli.events", "Show recent events"),
    "status outages": Subcommand(
        "smartgw.features.status.outages.cli", "Show when and why an app or hostname was down"
    ),
    "config check": Subcommand(
        "smartgw.cli.check",
        "Validate a gateway's configuration file",
        extras="gateway",
    ),
    "backup restore": Subcommand(
        "smartgw.cli.restore",
        "Restore from a backup or a gateway's local copy",
        extras="gateway",
    ),
    "gateways leave": Subcommand(
        "smartgw.machine.cli.leave",
        "Take this machine out of its installation for good",
        extras="gateway,embedded",
    ),
    "gateways remove": Subcommand(
        "smartgw.machine.cli.remove",
        "Remove dead machines and take over their apps",
        extras="gateway",
    ),
    "gateways set-address": Subcommand(
        "smartgw.machine.cli.set_address",
        "Change this machine's addresses or ports",
        extras="gateway",
    ),
    "gateways rotate": Subcommand("smartgw.machine.cli.rotate", "Replace the installation's keys"),
    "gateways cluster-keys": Subcommand(
        "smartgw.features.hosts.tunnels.cli", "Show the progress of a cluster key rotation"
    ),
    "gateways listeners": Subcommand(
        "smartgw.features.gateways.listeners.cli:LISTENERS", "Assign ports to named listeners"
    ),
    "debug probe": Subcommand(
        "smartgw.features.certificates.probes.cli",
        "Check a hostname's DNS, certificate and gateways",
    ),
    "debug dig": Subcommand(
        "smartgw.features.dns.cli.dig",
        "Resolve a DNS name through a gateway's HTTP API",
    ),
    "debug buckets": Subcommand(
        "smartgw.cli.buckets",
        "List the NATS buckets and set their replica count",
        extras="gateway",
    ),
    "debug keypairs": Subcommand(
        "smartgw.cli.keygen",
        "Create and inspect host, cluster and encryption keys",
    ),
    "debug dev-tokens": Subcommand(
        "smartgw.features.credentials.keys.cli.token",
        "Simulate an identity provider for development",
        extras="gateway",
    ),
    "debug import": Subcommand(
        "smartgw.kubernetes.cli.import_ingress",
        "Check Kubernetes Ingresses and routes, and print chart values",
    ),
}
"""Commands that are declared apart from their parent, by full name. Parents come first."""

DESCRIPTION = "Smart Gateway is a multi-cluster reverse proxy"
FOOTER = """\
See "smartgw help COMMAND". Exit codes: 0 success, 1 failure, 2 usage error.
"""
_LINUX_ONLY = "this command runs only on Linux; run it on a gateway's machine"


class _RootParser(Parser):
    """The top-level parser, whose help groups the commands by task."""

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        lines = ["usage: smartgw COMMAND [OPTIONS]", f"{DESCRIPTION}."]
        for group in Group:
            if group is not Group.HIDDEN:
                lines += ["", f"{group.value}:"]
                lines += [
                    f"  {name:<10} {entry.summary}"
                    for name, entry in COMMANDS.items()
                    if entry.group is group
                ]
        return "\n".join([*lines, "", FOOTER])


def main(argv: Sequence[str]) -> int:
    """Run a command and return its exit code. Usage errors and --help raise SystemExit."""
    system.prepare_command()
    parser = make_parser()
    if not argv:
        parser.print_help(sys.stderr)
        raise SystemExit(2)
    if argv[0] == "--version":
        argv = ["version", *argv[1:]]
    name = ""
    try:
        while selected := parser.select(argv):
            parser, argv = selected
            name = parser.get_default("command") or ""
            if name and not system.IS_LINUX and needs_linux(name):
                raise CommandError(_LINUX_ONLY)
        return _run(parser, argv)
    except ModuleNotFoundError as error:
        if (error.name or "smartgw").startswith("smartgw"):
            raise
        extras = (COMMANDS | SUBCOMMANDS)[name].extras or "gateway"
        if "gateway" in extras and not system.IS_LINUX:
            print_error(f"smartgw {name}", f"needs {error.name}; {_LINUX_ONLY}")
            return 1
        fix = install_command(extras)
        print_error(f"smartgw {name}", f"needs {error.name}; run: {fix}")
    except CommandError as error:
        print_error(f"smartgw {name}", str(error))
    except UnicodeEncodeError as error:
        # Invalid UTF-8 in an argument arrives as lone surrogates.
        if error.encoding != "utf-8":
            raise
        print_error(f"smartgw {name}", "an argument is not valid UTF-8")
        return 2
    except KeyboardInterrupt:
        pass
    except BrokenPipeError:
        pass  # the reader has seen enough, as in `smartgw status | head`
    except OSError as error:
        if (text := explain_uncaught(error)) is None:
            raise
        print_error(f"smartgw {name}".strip(), text)
    _flush_or_discard_output()
    return 1


def _run(parser: Parser, argv: Sequence[str]) -> int:
    """Run a command and flush its output, because a failure at exit could not be explained."""
    try:
        args = parser.parse_args(argv)
    except SystemExit:  # after --help
        print(end="", flush=True)
        raise
    code = int(args.run(args))
    print(end="", flush=True)
    return code


def _flush_or_discard_output() -> None:
    """Keep Python from reporting, at exit, that stdout cannot be written."""
    try:
        print(end="", flush=True)
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def needs_linux(name: str) -> bool:
    """Return whether a command runs a part of the gateway. Features' commands are API clients."""
    entry = (COMMANDS | SUBCOMMANDS)[name]
    uses_gateway = "gateway" in entry.extras or "native" in entry.extras
    return uses_gateway and not entry.location.startswith("smartgw.features.")


def make_parser() -> Parser:
    """Return the tree of commands, without importing any of them."""
    parsers: dict[str, Parser] = {"": _RootParser("smartgw", DESCRIPTION)}
    for name, entry in (COMMANDS | SUBCOMMANDS).items():
        parent, _, word = name.rpartition(" ")
        parser = Parser(f"smartgw {name}", entry.summary, parsers[parent])
        parser.set_defaults(command=name, load_config=_load_config)
        parser.listed = isinstance(entry, Subcommand) or entry.group is not Group.HIDDEN
        if entry.location:
            parser.loader = partial(_load, entry.location)
        parsers[name] = parser
        parsers[parent].subcommands[word] = parser
    return parsers[""]


def _load_config(path: Path | None) -> Settings:
    """Load a gateway's settings on behalf of a feature's command.

    The command cannot do so itself, because features may not import each other.
    """
    return load_config(path, os.environ)


def _load(location: str) -> Command:
    module, _, attribute = location.partition(":")
    return cast(Command, getattr(importlib.import_module(module), attribute or "COMMAND"))
