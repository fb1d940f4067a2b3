"""`smartgw host`: runs the sidecar.

Options come from the command line, from SMARTGW_HOST_* variables, or from a join token.
"""

import argparse
import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from smartgw.cli.host import conflicts, containers, deploy, service, token, tunnel
from smartgw.cli.host.access import report_started
from smartgw.cli.host.check import check
from smartgw.client import terminal
from smartgw.client.durations import parse_duration
from smartgw.client.errors import CommandError
from smartgw.client.parser import Argument, Command, address, argument, check_host
from smartgw.client.process import cancel_on_signal, log_to_stderr
from smartgw_hosts import keyfile, system
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.joining.client import describe_failure
from smartgw_hosts.joining.identity import pin_file_for
from smartgw_hosts.joining.renewal import Renewal
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.nats_client.connection import NatsAddress
from smartgw_hosts.protocol.addresses import Address, is_loopback, quote_url
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id, check_cluster_id
from smartgw_hosts.protocol.messages import MAX_TEXT_BYTES, WEIGHT_RANGE
from smartgw_hosts.sidecar.deploy import DEPLOY_TIMEOUT
from smartgw_hosts.sidecar.deployments import ANY_DEPLOYMENT, read_server
from smartgw_hosts.sidecar.options import (
    AppAddress,
    expand_port,
    read_app_address,
    read_check_path,
    read_host_header,
    read_pinned_key,
)
from smartgw_hosts.sidecar.provider import CHECK_TIMEOUT, HeaderFile, Provider, parse_header_file
from smartgw_hosts.sidecar.server import Sidecar
from smartgw_hosts.tasks import SHUTDOWN_TIMEOUT, cancel_and_wait, check_shutdown_timeout, spawn
from smartgw_hosts.tunnel.dial import TunnelRefused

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

On SIGTERM or Ctrl-C, the host deregisters, finishes in-flight requests (--shutdown-timeout) and
exits. A second signal stops it immediately. The files KEY.boot and KEY.machine, next to the key
file, record when and where the host last started. KEY.loopback records whether an app at localhost
listens on 127.0.0.1 or on ::1.
"""
_AGENT_HELP = """\
Run one agent per machine. The label smartgw.app names the app to serve. Labels such as smartgw.port
and smartgw.weight take the place of the options of `smartgw host URL`.

examples:
  smartgw invite host --{0} --app '*'     on a gateway; prints the token
  smartgw host {0} --join TOKEN
"""

_log = logging.getLogger("smartgw.host")
_REQUIRED_OPTIONS = ("app", "to", "cluster", "id", "key")
_DEFAULT_NATS_URL = "nats://127.0.0.1:4222"
_DEFAULT_LISTEN = "0.0.0.0:9000"
_POLL_INTERVAL = 0.2


def run(args: argparse.Namespace) -> int:
    while True:
        with suppress(token.Replaced):
            return _start(argparse.Namespace(**vars(args)))


def _start(args: argparse.Namespace) -> int:
    _fill_from_environment(args)
    if not system.IS_LINUX:
        _reject_linux_options(args)
    if args.join and args.join_file:
        args.usage_error("pass either --join or --join-file")
    if args.join_file:
        args.join = token.read_file(args)
    if args.install or args.uninstall:
        service.require_systemd(args)
    if args.uninstall:
        return service.uninstall(args.uninstall)
    if not args.install and (args.skip_checks or "deploy-timeout" in dict(args.given)):
        args.usage_error("--skip-checks and --deploy-timeout need --install")
    # A saved token cannot stand in for a login, or --policy would be silently ignored.
    may_use_service = args.install and not (args.join or args.context or args.rejoin or args.policy)
    if may_use_service:
        _fill_from_service(args, service.find_installed(args))
    if args.deployment and (args.raw or args.http2):
        args.usage_error(
            "--deployment cannot be used with --raw or --http2, because those modes do not parse "
            "requests"
        )
    # A service or a supervisor names both files. Its host was checked when it was set up.
    is_managed = bool(args.join_file and args.key and not args.install)
    if args.join and args.to is None and not args.source:
        _ask_for_address(args)
    args.provider = _provider(args)
    args.is_exposure_confirmed = False
    _fill_from_login(args)
    if may_use_service and not args.join:
        _fill_from_service(args, service.find_installed(args, may_guess=True))
        args.provider = _provider(args)
    if args.install:
        service.fill_options(args)
    elif args.join:
        token.fill_options(args)
    elif args.source and not args.tunnel:
        args.usage_error(
            f"add --join with the token from `smartgw invite host --{args.source} --app APP`"
        )
    uses_tunnel = bool(args.tunnel or (args.join and not token.listens(args)))
    if args.remote_pin and (args.join or uses_tunnel):
        args.usage_error("--remote-pin cannot be used with --join or --tunnel")
    if uses_tunnel:
        tunnel.fill_missing_options(args)
    else:
        # With --check, the option also names the gateways to query for the host's state.
        if args.gateway and (args.raw or args.http2) and not args.check:
            args.usage_error(
                "--gateway cannot guard the writes of a direct host with --raw or --http2; "
                "use a tunnel, or omit --gateway to run without the write guard"
            )
        _fill_missing_options(args)
    # A source explains in a warning why it cannot list containers.
    check_level = "warning" if args.source else "error"
    log_to_stderr(check_level if args.check else "info", as_json=args.json)
    system.raise_open_file_limit()
    if args.source:
        return containers.run(args)
    if not args.install:  # the service has its own user, who must own the file
        file = args.key.with_name(f"{args.key.name}.loopback")
        args.provider.loopbacks.load(file, saves=not args.check)
    if args.join and not (args.check or is_managed):
        with tunnel.command_errors():
            conflicts.check(args)
    if uses_tunnel:
        return tunnel.run(args)
    return _run(args)


def _ask_for_address(args: argparse.Namespace) -> None:
    """Set `args.to`, or exit with a usage error. A default could publish the wrong app."""
    question = "Which local port or URL does the app listen on? "
    while not args.json and (text := terminal.ask(question)):
        try:
            args.to = _app_address(text)
        except ValueError as error:
            question = f"{error}\nPort or URL: "
        else:
            args.given = (*args.given, ("to", expand_port(text)))
            return
    args.usage_error(
        "the app's address is missing; add its port or URL to the end of the command, and run "
        "it again"
    )


def _reject_linux_options(args: argparse.Namespace) -> None:
    if args.source:
        raise CommandError(
            "the agent needs Linux to reach containers; run it as a container, or publish the "
            "app's port and run: smartgw host PORT"
        )
    if args.install or args.uninstall:
        raise CommandError(
            "--install and --uninstall need Linux with systemd; run the host without them, in a "
            "terminal or from launchd or Task Scheduler"
        )


def _fill_from_service(args: argparse.Namespace, installed: service.Service | None) -> None:
    """Take the token and the missing options from an installed host."""
    if installed is None:
        return
    if args.id is None:
        # --app has only selected the service, which may have other apps too.
        args.app = None
        args.given = tuple(option for option in args.given if option[0] != "app")
    args.join = service.saved_token(installed)
    args.id = installed.host_id
    options = installed.options()
    for flags, settings in _OPTIONS:
        name = flags[0].removeprefix("--")
        texts = [text for option, text in options if option == name]
        if not texts or name in ("id", "key", "join-file", *dict(args.given)):
            continue
        if "parse" in settings:
            _set_option(args, name, settings, texts)
        else:
            vars(args)[name] = True


def _set_option(
    args: argparse.Namespace, name: str, settings: Mapping[str, Any], texts: list[str]
) -> None:
    """Set an option as if it had been on the command line. Raises ValueError."""
    values = [settings["parse"](text) for text in texts]
    setattr(args, name.replace("-", "_"), values if settings["repeat"] else values[-1])
    args.given = (*args.given, *((name, text) for text in texts))


def _fill_from_login(args: argparse.Namespace) -> None:
    """Get a join token for a host whose options do not say how it joins."""
    if args.join or args.key or args.tunnel or args.nats:
        if args.context or args.rejoin or args.policy:
            args.usage_error(
                "--context, --policy and --rejoin cannot be used with --join, --key, --tunnel or "
                "--nats"
            )
    elif args.to:
        # Imported late, because other hosts have no use for the API client.
        from smartgw.cli.host import login

        login.fill_options(args)
    if args.install and args.policy and not args.join:
        args.usage_error("--policy needs the app's address and a login; run: smartgw login URL")


def _provider(args: argparse.Namespace) -> Provider | None:
    """Return the upstream options, or None if the app's address is missing. Usage errors exit."""
    if args.to is None:
        return None
    _validate_upstream_options(args)
    try:
        provider = Provider(
            args.to,
            [HeaderFile(*field) for field in args.header_file or ()],
            host_header=args.host_header,
            pinned_keys=args.upstream_key or (),
            ca_file=args.upstream_ca,
            check=args.upstream_check,
            check_timeout=args.upstream_check_timeout or CHECK_TIMEOUT,
            probe_host_header=not (args.raw or args.http2),
            cache_salt=args.cache_salt is not False,
        )
    except ssl.SSLError:
        raise CommandError(f"--upstream-ca: {args.upstream_ca} has no PEM certificates") from None
    except OSError as error:
        reason = f"cannot read {args.upstream_ca} ({error.strerror})"
        raise CommandError(f"--upstream-ca: {reason}") from None
    except ValueError as error:
        raise CommandError(f"--header-file: {error}") from None
    return provider


def _validate_upstream_options(args: argparse.Namespace) -> None:
    """Exit with a usage error for a combination of options that cannot be honored."""
    if args.upstream_check_timeout and not args.upstream_check:
        args.usage_error("--upstream-check-timeout needs --upstream-check")
    if args.raw or args.http2:
        unsupported = {
            "--header-file": args.header_file,
            "--host-header": args.host_header,
            "--cache-salt no": args.cache_salt is False,
            "--upstream-check": args.http2 and args.upstream_check,
            "an https app": args.to.scheme == "https",
            "a base path": args.to.base_path,
        }
        for name, is_set in unsupported.items():
            if is_set:
                args.usage_error(f"{name} cannot be used with --{'http2' if args.http2 else 'raw'}")
    urls = [url.replace(ANY_DEPLOYMENT, "x") for _, url in args.deployment or ()]
    servers = [args.to, *map(read_app_address, urls)]
    https = any(server.scheme == "https" for server in servers)
    if args.upstream_key and args.upstream_ca:
        args.usage_error("--upstream-key replaces certificate verification: omit --upstream-ca")
    if (args.upstream_key or args.upstream_ca) and not https:
        args.usage_error("--upstream-key and --upstream-ca need an app with an https URL")
    # A template counts twice, because its hostname may differ from one deployment to the next.
    servers += [
        read_app_address(url.replace(ANY_DEPLOYMENT, "y")) for _, url in args.deployment or ()
    ]
    if args.header_file and https and len({(item.scheme, item.host) for item in servers}) > 1:
        args.usage_error(
            "--header-file applies to every --deployment server, so one server's key would reach "
            "another server: run a separate host for each server"
        )


def _run(args: argparse.Namespace) -> int:
    if args.check:
        return asyncio.run(check(args, lambda: _create_host(args)))
    with tunnel.command_errors():
        agent, sidecar = _create_host(args)
    try:
        if args.install:
            if not service.Service(args.id).unit.exists():
                _require_free_port(args.listen)
            return service.install(args)
        with asyncio.Runner(loop_factory=system.new_event_loop) as runner:
            new_address = runner.run(_serve(sidecar, agent, args))
    except OSError as error:
        reason = error.strerror or str(error)
        raise CommandError(f"cannot listen on {args.listen.authority}: {reason}") from None
    if new_address is None:
        return 0
    args.announce = new_address
    return _run(args)


def _require_free_port(listen: Address) -> None:
    """Raise OSError if the address cannot be bound."""
    family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
    socket.create_server((listen.host, listen.port), family=family).close()


async def _serve(sidecar: Sidecar, agent: HostAgent, args: argparse.Namespace) -> str | None:
    """Listen and announce the host. On shutdown, withdraw it and drain in-flight requests.

    Returns:
        The URL to announce instead, if the machine's address has changed.

    Raises:
        OSError: The sidecar could not start.
    """
    cancel_on_signal()
    with suppress(asyncio.CancelledError):
        async with sidecar, deploy.locally_reachable(args, sidecar.pool):
            if agent.renewal is not None:
                await _first_check_in(agent.renewal)
            async with agent:
                apps = ", ".join(ascii(app)[1:-1] for app in agent.description.apps)
                text = "host for %s: listening on %s, forwarding to %s, announced as %s"
                _log.info(text, apps, args.listen.authority, args.to, agent.description.address)
                reports: set[asyncio.Task[None]] = set()
                spawn(reports, _report_when_verified(sidecar, agent, args))
                try:
                    if args.detects_address:
                        return await token.next_address(args)
                    await asyncio.Event().wait()
                finally:
                    await cancel_and_wait(*reports)
                    _log.info("shutting down: waiting for in-flight requests to finish")
    return None


async def _first_check_in(renewal: Renewal) -> None:
    """Raise CommandError if a gateway rejects the host for a reason that needs the operator."""
    try:
        await renewal.check_in()
    except (OSError, TunnelRefused) as error:
        if isinstance(error, TunnelRefused) and error.fix:
            raise CommandError(describe_failure(error)) from None


async def _report_when_verified(
    sidecar: Sidecar, agent: HostAgent, args: argparse.Namespace
) -> None:
    """Print a joined host's URL once its app is up and a gateway has verified the host."""
    if agent.renewal is None:
        return
    await _wait_for_app(sidecar)
    while True:
        if agent.responder.signed_at is not None:
            return await report_started(args, agent.renewal.app_url)
        await asyncio.sleep(_POLL_INTERVAL)


async def _wait_for_app(sidecar: Sidecar) -> None:
    """Wait until the app is up. In the meantime, the sidecar logs why it is unavailable."""
    while True:
        if sidecar.pool.first_result.is_set() and sidecar.pool.ready:
            return
        await asyncio.sleep(_POLL_INTERVAL)


def _create_host(args: argparse.Namespace) -> tuple[HostAgent, Sidecar]:
    """Create the agent and the sidecar.

    Raises:
        OSError: A file cannot be read.
        ValueError: A file is invalid.
    """
    agent = _create_agent(args)
    listen: Address = args.listen

    def report(up: bool) -> None:
        agent.update(ready=up, reason=sidecar.pool.reason)

    sidecar = Sidecar(
        agent.responder,
        (listen.host, listen.port),
        (args.to.host, args.to.port),
        raw=args.raw,
        http2=args.http2,
        guard=agent.guard,
        on_app=report,
        deployments=dict(args.deployment or ()),
        provider=args.provider,
        pool=deploy.switchable_pool(args),
        shutdown_timeout=args.shutdown_timeout,
    )
    return agent, sidecar


def _create_agent(args: argparse.Namespace) -> HostAgent:
    """Create the host agent.

    Raises:
        OSError: A file cannot be read.
        ValueError: A file is invalid.
    """
    key: Path = args.key
    gateway_tls = tls_context_for(args.gateway_ca) if args.gateway_ca else None
    description = {
        "weight": args.weight,
        "region": args.region,
        "version": args.app_version,
        "http2": args.http2,
    }
    if args.join:
        return HostAgent.join(
            args.join,
            address=args.announce,
            apps=args.app,
            host_id=args.id,
            key_file=key,
            gateway_tls=gateway_tls,
            handle_signals=False,
            **description,
        )
    return HostAgent(
        cluster=args.cluster,
        host_id=args.id,
        identity=keyfile.load(key),
        address=args.announce,
        apps=args.app,
        nats_servers=args.nats,
        nkey_seed=args.nats_nkey.read_text() if args.nats_nkey else None,
        tls=tls_context_for(args.nats_ca) if args.nats_ca else None,
        boot_file=key.with_name(f"{key.name}.boot"),
        pin=args.pin or (),
        pin_file=pin_file_for(key),
        remote_pin=args.remote_pin or (),
        gateways=() if args.raw or args.http2 else args.gateway or (),
        gateway_tls=gateway_tls,
        handle_signals=False,
        **description,
    )


def tls_context_for(ca: Path) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cafile=ca)
    except ssl.SSLError:
        raise ValueError(f"{ca}: contains no PEM certificates") from None


def _fill_missing_options(args: argparse.Namespace) -> None:
    """Fill in the defaults of a listening host, exiting on usage errors."""
    missing = ", ".join(
        f"--{name} (or {_env_name(name)})" for name in _REQUIRED_OPTIONS if not getattr(args, name)
    )
    if args.to is None and not args.given:
        args.usage_error("name the app's port or URL, or choose from docker, kubernetes")
    if args.to and args.cluster is None:
        args.usage_error(
            "add --join with the token from `smartgw invite host --app APP`, or run "
            "`smartgw login` first; on a gateway, use sudo"
        )
    if missing:
        args.usage_error(f"missing required options: {missing}")
    args.nats = args.nats or [_DEFAULT_NATS_URL]
    args.listen = args.listen or _listener(_DEFAULT_LISTEN)
    _fill_addresses(args)
    is_local = is_loopback(args.listen) and is_loopback(address(args.announce))
    if not (args.join or args.pin or args.remote_pin or is_local):
        args.usage_error(
            "add --pin with the key that `smartgw gateways cluster-keys` shows, so that only "
            "gateways can call the app; only a host on a loopback address works without it"
        )


def _fill_from_environment(args: argparse.Namespace) -> None:
    """Fill in missing options from SMARTGW_HOST_* variables."""
    if args.url and args.to not in (None, args.url):
        args.usage_error(f"{args.url} and --to {args.to} conflict; pass only one app address")
    args.to = args.url or args.to
    for flags, settings in _OPTIONS:
        name = flags[0].removeprefix("--")
        text = os.environ.get(_env_name(name))
        if not text or name in dict(args.given):
            continue
        if (flags, settings) not in args.accepted:
            args.usage_error(f"{_env_name(name)} does not apply to this command; unset it")
        if "parse" not in settings:
            vars(args)[name] |= text.lower() in ("1", "true", "yes", "on")
            continue
        separator = None if name == "namespace" else ","  # A grant itself contains commas.
        parts = [part.strip() for part in text.split(separator)] if settings["repeat"] else [text]
        try:
            _set_option(args, name, settings, parts)
        except ValueError as error:
            args.usage_error(f"{_env_name(name)}: {error}")


def _fill_addresses(args: argparse.Namespace) -> None:
    wildcard = args.listen.host in ("0.0.0.0", "::")
    args.detects_address = bool(args.announce is None and wildcard and args.join)
    if args.detects_address:
        args.announce = token.route_to_gateways(args.join, args.listen)
    if args.announce is None:
        if wildcard:
            args.usage_error(
                f"--announce (or {_env_name('announce')}) must say how gateways reach this "
                f"machine, because --listen {args.listen.authority} binds all interfaces"
            )
        args.announce = str(args.listen)
    aliases = ("127.0.0.1", "::1") if args.to.host == "localhost" else ()
    same = args.to.port == args.listen.port and args.listen.host in (args.to.host, *aliases)
    if same and not args.to.socket:
        args.usage_error(
            "--to and --listen are the same address; the app and the sidecar need different ports"
        )


def _env_name(name: str) -> str:
    return f"SMARTGW_HOST_{name.upper().replace('-', '_')}"


def _app_address(text: str) -> AppAddress:
    text = expand_port(text)
    if "://" not in text and not text.startswith("unix:"):
        address(text)  # Raises an error that suggests the full URL.
    try:
        return read_app_address(text)
    except ValueError as error:
        raise ValueError(f"{quote_url(text)} {error}") from None


def _listener(text: str) -> Address:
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


def _yes_or_no(text: str) -> bool:
    if text not in ("yes", "no"):
        raise ValueError(f"{text[:80]!a} must be yes or no")
    return text == "yes"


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
    default: object = None,
    repeat: bool = False,
) -> Argument:
    return argument(
        f"--{name}",
        metavar=metavar,
        action=_Option,
        parse=parse,
        repeat=repeat,
        default=default,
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
    _option(
        "region", "TEXT", _printable_text, "region label, used in routes and status", default=""
    ),
    _option(
        "shutdown-timeout",
        "DURATION",
        _shutdown_timeout,
        "time allowed for in-flight requests and streams to finish after SIGTERM (default: "
        f"{SHUTDOWN_TIMEOUT:g}s)",
        default=SHUTDOWN_TIMEOUT,
    ),
    _switch("insecure", "allow tunnels to other machines without TLS (for development only)"),
)
_APP = (
    _option("app", "APP", check_app_id, "ID of an app to serve", repeat=True),
    _option("to", "URL", _app_address, "the same as URL"),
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
        _yes_or_no,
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
        _listener,
        f"address to accept gateway connections on (default: {_DEFAULT_LISTEN}, or a tunnel "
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
        "nats", "URL", _nats_url, f"NATS server URL (default: {_DEFAULT_NATS_URL})", repeat=True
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
        default=100,
    ),
    _option(
        "app-version",
        "TEXT",
        _printable_text,
        "app version label, used in routes and status",
        default="",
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
_POLICY = _option(
    "policy",
    "POLICY",
    str,
    "without --join: guard the app with an existing policy, or user:NAME to require that "
    "person's password",
)
_OPTIONS = (*_COMMON, *_APP, *_KUBERNETES, _READY_FILE, _POLICY)
"""The options that can also be set as environment variables."""
_URL = argument(
    "url",
    metavar="URL",
    nargs="?",
    action=_Option,
    parse=_app_address,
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
        "with --install: how long to wait for a new version to pass its check (default: "
        f"{DEPLOY_TIMEOUT:g}s)",
        default=DEPLOY_TIMEOUT,
    ),
    _switch(
        "skip-checks",
        "with --install: switch to a new address without waiting for its check or trying it first",
    ),
)


def _command(source: str | None, epilog: str, *arguments: Argument) -> Command:
    """Return one form of the command. The options of the other forms keep their defaults."""
    defaults = {
        flags[0].removeprefix("--").replace("-", "_"): settings.get("default")
        for flags, settings in (_URL, *_OPTIONS, *_LOGIN, _FORCE, *_SERVICE, *_DEPLOY)
    }
    return Command(
        epilog=epilog,
        arguments=(
            *arguments,
            _switch("check", "test each setup step, report the first failure and exit"),
            _switch("json", "print JSON lines instead of text"),
        ),
        run=run,
        defaults={**defaults, "given": (), "source": source, "accepted": arguments},
    )


COMMAND = _command(None, EXAMPLES, _URL, *_COMMON, *_APP, *_LOGIN, _FORCE, *_SERVICE, *_DEPLOY)
DOCKER = _command("docker", _AGENT_HELP.format("docker"), *_COMMON, _READY_FILE, *_SERVICE)
KUBERNETES = _command(
    "kubernetes", _AGENT_HELP.format("kubernetes"), *_COMMON, _READY_FILE, *_KUBERNETES
)
