"""Declares the options of `smartgw host`, and reads them into `Options`."""

import argparse
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from smartgw.cli.host.options import Options
from smartgw.client.durations import parse_duration
from smartgw.client.parser import Argument, Command, address, argument, check_host
from smartgw_hosts.deploy.checks import DEPLOY_TIMEOUT
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.nats_client.connection import NatsAddress
from smartgw_hosts.protocol.addresses import Address, quote_url
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id, check_cluster_id
from smartgw_hosts.protocol.messages import MAX_TEXT_BYTES, WEIGHT_RANGE
from smartgw_hosts.sidecar.model_servers import read_server
from smartgw_hosts.sidecar.options import (
    AppAddress,
    expand_port,
    read_app_address,
    read_check_path,
    read_host_header,
    read_pinned_key,
)
from smartgw_hosts.sidecar.provider import CHECK_TIMEOUT, parse_header_file
from smartgw_hosts.spelling import parse_boolean
from smartgw_hosts.tasks import SHUTDOWN_TIMEOUT, check_shutdown_timeout

EXAMPLES = """\
`smartgw invite host --app shop` on a gateway prints a token. The host opens a tunnel, so it needs
no open port. With --listen, gateways connect to the host instead. --install runs it as a systemd
service:

  smartgw host --join TOKEN 3000
  smartgw host --join TOKEN --listen 0.0.0.0:9000 3000
  smartgw host --join TOKEN --install 3000

To deploy, start the new version on another port and repeat --install, which needs no token. It
switches without losing a request, or fails and changes nothing:

  smartgw host 3001 --app shop --install

After `smartgw login`, or as root on a gateway, no token is needed. Without --app, the app gets a
random name, which it keeps:

  smartgw host 3000
  smartgw host 3000 --app shop --policy user:anna

Without a token, an operator must enroll the host first:

  1. Create a key here, and run the command that this prints on a gateway:
     smartgw debug keypairs create shop-1.seed --host shop-1 --cluster eu-1 --app shop
  2. Start the app, here on port 3000, and then run:
     smartgw host http://127.0.0.1:3000 --app shop --cluster eu-1 --id shop-1 \\
       --key shop-1.seed --listen 0.0.0.0:9000 \\
       --announce http://10.0.0.5:9000 --nats nats://10.0.0.1:4222 \\
       --pin ed25519:...
  3. To troubleshoot, add --check. It tests each step and explains how to fix
     the first one that fails.

Gateways reach the app through this process, which answers their identity challenges with the host's
key and rejects all other clients. The app itself should listen only on localhost.

Options can also be set as environment variables, such as SMARTGW_HOST_TO for --to. Use commas to
separate the values of SMARTGW_HOST_APP, SMARTGW_HOST_NATS and SMARTGW_HOST_GATEWAY, and 1 to
enable SMARTGW_HOST_RAW or SMARTGW_HOST_HTTP2.

If gateways cannot reach the host, use a tunnel, which needs neither an open port nor NATS:

  smartgw host http://127.0.0.1:3000 --app shop --id shop-1 --key shop-1.seed \\
    --tunnel https://gw.example --pin ed25519:...

Apps that accept only local hostnames, such as Ollama, Jupyter and the dev servers of Vite and
Next.js, need `--host-header localhost`. An HTTPS app with a self-signed certificate needs
--upstream-key; --check prints the value. A gRPC server needs --http2.

With --gateway, the host rejects writes with 421 for apps that another cluster owns. With --raw or
--http2, this protection works only through a --tunnel.

On SIGTERM or Ctrl-C, the host deregisters, finishes in-flight requests and exits. That takes up to
--shutdown-timeout, or five minutes while another host serves the app. A second signal stops it
immediately. The files KEY.boot and KEY.machine, next to the key file, record when and where the
host last started. KEY.loopback records whether an app at localhost listens on 127.0.0.1 or on ::1.
"""
_AGENT_HELP = """\
Run one agent per machine. The label smartgw.app names the app to serve. Labels such as smartgw.port
and smartgw.weight take the place of the options of `smartgw host URL`.

examples:
  smartgw invite host --{0} --app '*'     on a gateway; prints the token
  smartgw host {0} --join TOKEN
"""
_DIRECTORY_HELP = """\
Serves an app for each file APP.toml in the directory, and follows changes within two seconds. A
file has the app's port or address, and any of the container labels without their prefix:

  port = 3000
  policy = "staff"

examples:
  smartgw invite host --directory --app 'pr-*'     on a gateway; prints the token
  smartgw host directory --join TOKEN /srv/apps
"""

DEFAULT_NATS_URL = "nats://127.0.0.1:4222"
DEFAULT_LISTEN = "0.0.0.0:9000"


def parse(args: argparse.Namespace) -> Options:
    """Return the options on the command line and in SMARTGW_HOST_* variables. Usage errors exit."""
    if args.url and args.to not in (None, args.url):
        args.usage_error(f"{args.url} and --to {args.to} conflict; pass only one app address")
    values = vars(args) | {"to": args.url or args.to}
    names = [field.name for field in fields(Options)]
    options = Options(**{name: values[name] for name in names if values.get(name) is not None})
    for flags, settings in _OPTIONS:
        name = flags[0].removeprefix("--")
        # An environment file from Windows leaves a carriage return in each value.
        text = os.environ.get(env_name(name), "").strip()
        if not text or name in dict(options.given):
            continue
        if (flags, settings) not in args.accepted:
            options.usage_error(f"{env_name(name)} does not apply to this command; unset it")
        separator = None if name == "namespace" else ","  # A grant itself contains commas.
        is_list = settings.get("repeat")
        parts = [part.strip() for part in text.split(separator)] if is_list else [text]
        try:
            if "parse" in settings or parse_boolean(text):
                options = _with_option(options, name, settings, parts)
        except ValueError as error:
            options.usage_error(f"{env_name(name)}: {error}")
    return options


def with_defaults(options: Options, defaults: Sequence[tuple[str, str]]) -> Options:
    """Add the options that are missing, from their names and texts. Raises ValueError."""
    for flags, settings in _OPTIONS:
        name = flags[0].removeprefix("--")
        texts = [text for option, text in defaults if option == name]
        if texts and name not in dict(options.given):
            options = _with_option(options, name, settings, texts)
    return options


def _with_option(
    options: Options, name: str, settings: Mapping[str, Any], texts: list[str]
) -> Options:
    """Set an option as if it had been on the command line. Raises ValueError."""
    value: Any = True
    if "parse" in settings:
        values = [settings["parse"](text) for text in texts]
        value = values if settings["repeat"] else values[-1]
        options = replace(options, given=(*options.given, *((name, text) for text in texts)))
    change = {name.replace("-", "_"): value}
    return replace(options, **change)


def env_name(name: str) -> str:
    return f"SMARTGW_HOST_{name.upper().replace('-', '_')}"


def app_address(text: str) -> AppAddress:
    text = expand_port(text)
    if "://" not in text and not text.startswith("unix:"):
        address(text)  # Raises an error that suggests the full URL.
    try:
        return read_app_address(text)
    except ValueError as error:
        raise ValueError(f"{quote_url(text)} {error}") from None


def listener(text: str) -> Address:
    if not text.rpartition(":")[2].isdigit():
        raise ValueError(f"{text[:80]!a} must be host:port, such as 0.0.0.0:9000 or [::]:9000")
    return address(f"http://{text}")


def _weight(text: str) -> int:
    if not text.isdigit() or int(text) not in WEIGHT_RANGE:
        raise ValueError(
            f"{text[:80]!a} must be a number from {WEIGHT_RANGE[0]} to {WEIGHT_RANGE[-1]}"
        )
    return int(text)


def _shutdown_timeout(text: str) -> float:
    return check_shutdown_timeout(parse_duration(text, low="0s"))


def _nats_url(text: str) -> str:
    NatsAddress.parse(text, "a NATS server")
    return text


def _printable_text(text: str) -> str:
    # Invalid UTF-8 in an argument arrives as lone surrogates, which are not printable.
    if not text.isprintable() or len(text.encode()) > MAX_TEXT_BYTES:
        raise ValueError(f"{text[:80]!a} must be printable and at most {MAX_TEXT_BYTES} bytes")
    return text


def _url(text: str) -> str:
    return str(address(text))


class _Option(argparse.Action):
    """Parses an option, and records its text in `given` so that --install can repeat it."""

    def __init__(self, parse: Callable[[str], object], repeat: bool, **settings: Any) -> None:
        super().__init__(**settings)
        self._parse = parse
        self._repeat = repeat

    def __call__(
        self, parser: argparse.ArgumentParser, args: Any, text: Any, flag: str | None = None
    ) -> None:
        if text is None:  # the optional URL is absent
            return
        try:
            value = self._parse(text)
        except ValueError as error:
            raise argparse.ArgumentError(self, str(error)) from None
        if self._repeat:
            value = [*(getattr(args, self.dest) or ()), value]
        setattr(args, self.dest, value)
        name = "to" if self.dest == "url" else self.dest.replace("_", "-")
        args.given = (*args.given, (name, expand_port(text) if name == "to" else text))


def _option(
    name: str,
    metavar: str,
    parse: Callable[[str], object],
    text: str,
    *,
    repeat: bool = False,
) -> Argument:
    return argument(
        f"--{name}",
        metavar=metavar,
        action=_Option,
        parse=parse,
        repeat=repeat,
        help=f"{text} (repeatable)" if repeat and text != argparse.SUPPRESS else text,
    )


def _switch(name: str, text: str) -> Argument:
    return argument(f"--{name}", action="store_true", default=False, help=text)


_COMMON = (
    _option(
        "join",
        "TOKEN",
        JoinToken.parse,
        "token from `smartgw invite host`, which enrolls this host and names its gateways",
    ),
    _option(
        "join-file",
        "FILE",
        Path,
        "file with the token for --join",
    ),
    _option("id", "ID", check_host, "host ID"),
    _option("key", "FILE", Path, "private key file, from `smartgw debug keypairs create`"),
    _option("cluster", "ID", check_cluster_id, "cluster to join"),
    _option(
        "tunnel",
        "URL",
        _url,
        "gateway to open a tunnel to, such as https://gw.example",
        repeat=True,
    ),
    _option(
        "pin",
        "KEY",
        PublicKey.parse,
        "the cluster's public key, for verifying the gateways; key rotations are followed "
        "automatically (default for --tunnel: require a valid certificate)",
        repeat=True,
    ),
    _option(
        "gateway",
        "URL",
        _url,
        "gateway to query for the app's owner cluster: its internal listener, such as "
        "http://10.0.0.2:9080, or its own hostname; the first to respond is used",
        repeat=True,
    ),
    _option(
        "gateway-ca",
        "FILE",
        Path,
        "PEM file with the CA certificates for verifying gateways (default: the system's "
        "trust store)",
    ),
    _option(
        "token-file",
        "FILE",
        Path,
        "file with a platform token, for --tunnel gateways that require one (tunnels.verifier_url)",
    ),
    _option("region", "TEXT", _printable_text, "region label, used in routes and status"),
    _option(
        "shutdown-timeout",
        "DURATION",
        _shutdown_timeout,
        "time that WebSockets and event streams get in a deploy or after SIGTERM, and that all "
        "requests get if no other host serves the app "
        f"(default: {SHUTDOWN_TIMEOUT:g}s)",
    ),
    _switch("insecure", "allow tunnels to other machines without TLS (for development only)"),
)
_APP = (
    _option("app", "APP", check_app_id, "ID of an app to serve", repeat=True),
    _option("to", "URL", app_address, "the same as URL"),
    _option(
        "host-header",
        "HOST",
        read_host_header,
        "Host header to send to the app, such as localhost (default: the client's)",
    ),
    _option(
        "upstream-key",
        "PIN",
        read_pinned_key,
        "verify an HTTPS app by its public key (sha256//...) instead of its certificate",
        repeat=True,
    ),
    _option("upstream-ca", "FILE", Path, "PEM file with the CAs for verifying an HTTPS app"),
    _option(
        "cache-salt",
        "yes|no",
        parse_boolean,
        "whether model calls include the tenant's cache_salt field (default: yes)",
    ),
    _option(
        "upstream-check",
        "PATH",
        read_check_path,
        "health check path, such as /healthz; an app that fails the check gets no traffic",
    ),
    _option(
        "upstream-check-timeout",
        "DURATION",
        parse_duration,
        f"time allowed for the app to answer a health check (default: {CHECK_TIMEOUT:g}s)",
    ),
    _option(
        "listen",
        "HOST:PORT",
        listener,
        f"address to accept gateway connections on (default: {DEFAULT_LISTEN}, or a tunnel "
        "with --join)",
    ),
    _option(
        "announce",
        "URL",
        _url,
        "URL at which gateways reach this host (default: the --listen address, unless that "
        "is a wildcard)",
    ),
    _option(
        "remote-pin",
        "KEY",
        PublicKey.parse,
        "public key of a remote gateway that may connect, from `smartgw gateways show`",
        repeat=True,
    ),
    _option(
        "nats", "URL", _nats_url, f"NATS server URL (default: {DEFAULT_NATS_URL})", repeat=True
    ),
    _option("nats-nkey", "FILE", Path, "file with the NKey seed (SU...) for NATS"),
    _option("nats-ca", "FILE", Path, "PEM file with the CAs for verifying NATS servers"),
    _option(
        "deployment",
        "ID=URL",
        read_server,
        "server for a model deployment, such as canary=http://127.0.0.1:8001, or a template "
        "for all deployments, such as http://model-{id}:8000; other calls go to --to",
        repeat=True,
    ),
    _option(
        "header-file",
        "NAME=FILE",
        parse_header_file,
        "add a request header whose value is read from a file, such as the app's API key; "
        "changes to the file apply within a second",
        repeat=True,
    ),
    _option(
        "weight",
        "N",
        _weight,
        "load balancing weight among the app's hosts, 1 to 1000 (default: 100)",
    ),
    _option(
        "app-version",
        "TEXT",
        _printable_text,
        "app version label, used in routes and status",
    ),
    _switch("raw", "after the identity challenge, relay bytes to the app without parsing HTTP"),
    _switch("http2", "use HTTP/2 to reach the app, as gRPC servers require"),
)
_KUBERNETES = (
    _option("node", "NAME", str, "this node's name (default: $NODE_NAME)"),
    _option(
        "namespace",
        "NAME=APPS",
        str,
        "app ids and hostnames to reserve for a namespace, such as "
        "prod=shop,blog-*,*.example.com; other apps are named APP--NAMESPACE",
        repeat=True,
    ),
    _option(
        "kubeconfig",
        "FILE",
        Path,
        "credentials for the API server (default: the pod's service account)",
    ),
    _option(
        "external-network",
        "CIDR",
        str,
        "also serve ExternalName Services and endpoints without a node in this network",
        repeat=True,
    ),
    # Only the Helm chart passes these. See `Namespaces` and `KubernetesSource`.
    _option("tenant-namespace", "NAME", str, argparse.SUPPRESS, repeat=True),
    _option("agents", "NAMESPACE/NAME", str, argparse.SUPPRESS),
    _option("backends", "NAMESPACE/NAME", str, argparse.SUPPRESS),
)
_READY_FILE = _option("ready-file", "FILE", Path, argparse.SUPPRESS)
"""For a container's health check: a file to create once a gateway has accepted the agent."""
_ALLOW_SLEEP = _switch(
    "allow-sleep", "stop and start the containers that have the label smartgw.sleep-after"
)
_DIRECTORY = argument(
    "directory", metavar="DIR", nargs="?", type=Path, help="directory with a file for each app"
)
_POLICY = _option(
    "policy",
    "POLICY",
    str,
    "without --join: guard the app with an existing policy, or user:NAME to require that "
    "person's password",
)
_OPTIONS = (*_COMMON, *_APP, *_KUBERNETES, _READY_FILE, _ALLOW_SLEEP, _POLICY)
"""The options that can also be set as environment variables."""
_URL = argument(
    "url",
    metavar="URL",
    nargs="?",
    action=_Option,
    parse=app_address,
    repeat=False,
    help="the app's port or address: 3000, https://nas.lan/base/path or unix:/run/app.sock",
)
_LOGIN = (
    argument("--context", metavar="NAME", help="context saved by `smartgw login` to publish in"),
    _POLICY,
    _switch("rejoin", "replace the join token that an earlier run without --join has saved"),
)
_FORCE = _switch(
    "force",
    "publish an address that this machine serves as a private app, or move a running host to "
    "another address",
)
_SERVICE = (
    _switch(
        "install",
        "set up a systemd service with these options, or deploy a new address to it (needs root)",
    ),
    _option("uninstall", "ID", check_host, "revoke this host, and remove its systemd service"),
)


_DEPLOY = (
    _option(
        "deploy-timeout",
        "DURATION",
        lambda text: parse_duration(text, low="0s"),
        "with --install: how long a new version may take to pass its check, and then to answer a "
        f"read (default: {DEPLOY_TIMEOUT:g}s)",
    ),
    _switch(
        "skip-checks",
        "with --install: switch to a new address without waiting for its check or trying it first",
    ),
    _switch(
        "skip-comparison",
        "with --install: require the new version's health check, but do not compare its answers "
        "with the old version's",
    ),
)


def _command(source: str | None, epilog: str, *arguments: Argument) -> Command:
    """Return one form of the command."""
    return Command(
        epilog=epilog,
        arguments=(
            *arguments,
            _switch("check", "test each setup step, report the first failure and exit"),
            _switch("json", "print JSON lines instead of text"),
        ),
        defaults={"url": None, "to": None, "given": (), "source": source, "accepted": arguments},
    )


COMMAND = _command(None, EXAMPLES, _URL, *_COMMON, *_APP, *_LOGIN, _FORCE, *_SERVICE, *_DEPLOY)
DOCKER = _command(
    "docker", _AGENT_HELP.format("docker"), *_COMMON, _ALLOW_SLEEP, _READY_FILE, *_SERVICE
)
DIRECTORY = _command("directory", _DIRECTORY_HELP, _DIRECTORY, *_COMMON, _READY_FILE, *_SERVICE)
KUBERNETES = _command(
    "kubernetes", _AGENT_HELP.format("kubernetes"), *_COMMON, _READY_FILE, *_KUBERNETES
)
