"""Completes the options of `smartgw host` from a service, a login or a token, and checks them."""

import os
from dataclasses import replace
from pathlib import Path

from smartgw.cli.host import service, token
from smartgw.cli.host.arguments import (
    DEFAULT_LISTEN,
    DEFAULT_NATS_URL,
    app_address,
    env_name,
    listener,
    with_defaults,
)
from smartgw.cli.host.options import Direct, Host, Options, Tunnel
from smartgw.cli.host.upstream import provider_for
from smartgw.client import terminal
from smartgw.client.parser import address
from smartgw_hosts.protocol.addresses import is_loopback
from smartgw_hosts.sidecar.options import (
    expand_port,
)
lazy from smartgw.cli.host import login

_REQUIRED_OPTIONS = ("app", "to", "cluster", "id", "key")


def resolve(options: Options) -> Host:
    """Return the host that the options describe. Raises CommandError, and usage errors exit."""
    if options.source == "directory":
        options = _with_directory(options)
    has_credentials = options.join or options.context or options.rejoin
    # A saved token cannot stand in for a login, or --policy would be silently ignored.
    may_use_service = options.install and not (has_credentials or options.policy)
    if may_use_service:
        options = _with_service(options, service.find_installed(options))
    if options.deployment and (options.raw or options.http2):
        options.usage_error(
            "--deployment cannot be used with --raw or --http2, because those modes do not parse "
            "requests"
        )
    if options.join and options.to is None and not options.source:
        options = _ask_for_address(options)
    provider = provider_for(options)  # before a login creates anything
    options = _with_login(options)
    if may_use_service and not options.join:
        options = _with_service(options, service.find_installed(options, may_guess=True))
        provider = provider_for(options)
    if options.install:
        options = service.with_identity(options)
    elif options.join:
        options = token.with_identity(options, options.join)
    elif options.source and not options.tunnel:
        options.usage_error(
            f"add --join with the token from `smartgw invite host --{options.source} --app APP`"
        )
    uses_tunnel = bool(options.tunnel or (options.join and not token.listens(options)))
    if options.remote_pin and (options.join or uses_tunnel):
        options.usage_error("--remote-pin cannot be used with --join or --tunnel")
    connection = _tunnel(options) if uses_tunnel else _direct(options)
    assert options.id is not None
    assert options.key is not None
    return Host(
        id=options.id, key=options.key, connection=connection, provider=provider, options=options
    )


def _with_directory(options: Options) -> Options:
    """Make the directory's path absolute, because it identifies the agent. Usage errors exit."""
    if options.directory is None:
        options.usage_error("add the directory with the apps' files to the end of the command")
    if not options.directory.is_dir():
        options.usage_error(f"{options.directory} is not a directory; create it first")
    return replace(options, directory=Path(os.path.abspath(options.directory)))


def _ask_for_address(options: Options) -> Options:
    """Add the address, or exit with a usage error. A default could publish the wrong app."""
    question = "Which local port or URL does the app listen on? "
    while not options.json and (text := terminal.ask(question)):
        try:
            to = app_address(text)
        except ValueError as error:
            question = f"{error}\nPort or URL: "
        else:
            return replace(options, to=to, given=(*options.given, ("to", expand_port(text))))
    options.usage_error(
        "the app's address is missing; add its port or URL to the end of the command, and run "
        "it again"
    )


def _with_service(options: Options, installed: service.Service | None) -> Options:
    """Take the token and the missing options from an installed host."""
    if installed is None:
        return options
    if options.id is None:
        # --app has only selected the service, which may have other apps too.
        given = tuple(option for option in options.given if option[0] != "app")
        options = replace(options, app=(), given=given)
    options = replace(options, join=service.saved_token(installed), id=installed.host_id)
    saved = [each for each in installed.options() if each[0] not in ("id", "key", "join-file")]
    return with_defaults(options, saved)


def _with_login(options: Options) -> Options:
    """Get a join token for a host whose options do not say how it joins."""
    if options.join or options.key or options.tunnel or options.nats:
        if options.context or options.rejoin or options.policy:
            options.usage_error(
                "--context, --policy and --rejoin cannot be used with --join, --key, --tunnel or "
                "--nats"
            )
    elif options.to:
        options = login.with_token(options)
    if options.install and options.policy and not options.join:
        options.usage_error("--policy needs the app's address and a login; run: smartgw login URL")
    return options


def _tunnel(options: Options) -> Tunnel:
    """Return the connection of a tunneled host. Usage errors exit."""
    required = ("id", "key") if options.source else ("app", "to", "id", "key")
    missing = [f"--{name}" for name in required if not getattr(options, name)]
    if missing:
        options.usage_error(f"--tunnel also requires: {', '.join(missing)}")
    if options.raw:
        options.usage_error(
            "--raw cannot be used with --tunnel, because tunnels carry HTTP/2 requests instead "
            "of raw bytes"
        )
    if options.gateway and not options.cluster:
        options.usage_error("--gateway needs --cluster to determine which writes this cluster owns")
    if options.join:
        return Tunnel(urls=options.join.urls, pins=options.join.pins)
    return Tunnel(urls=options.tunnel, pins=options.pin)


def _direct(options: Options) -> Direct:
    """Return the connection of a listening host. Usage errors exit."""
    # With --check, the option also names the gateways to query for the host's state.
    if options.gateway and (options.raw or options.http2) and not options.check:
        options.usage_error(
            "--gateway cannot guard the writes of a direct host with --raw or --http2; "
            "use a tunnel, or omit --gateway to run without the write guard"
        )
    missing = ", ".join(
        f"--{name} (or {env_name(name)})"
        for name in _REQUIRED_OPTIONS
        if not getattr(options, name)
    )
    if options.to is None and not options.given:
        options.usage_error(
            "name the app's port or URL, or choose from directory, docker, kubernetes"
        )
    if options.to and options.cluster is None:
        options.usage_error(
            "add --join with the token from `smartgw invite host --app APP`, or run "
            "`smartgw login` first; on a gateway, use sudo"
        )
    if missing:
        options.usage_error(f"missing required options: {missing}")
    assert options.to is not None
    assert options.cluster is not None
    listen = options.listen or listener(DEFAULT_LISTEN)
    is_wildcard = listen.host in ("0.0.0.0", "::")
    announce = options.announce or (None if is_wildcard else str(listen))
    detects_address = announce is None
    if announce is None and options.join:
        announce = token.route_to_gateways(options.join, listen)
    if announce is None:
        options.usage_error(
            f"--announce (or {env_name('announce')}) must say how gateways reach this "
            f"machine, because --listen {listen.authority} binds all interfaces"
        )
    aliases = ("127.0.0.1", "::1") if options.to.host == "localhost" else ()
    same = options.to.port == listen.port and listen.host in (options.to.host, *aliases)
    if same and not options.to.socket:
        options.usage_error(
            "--to and --listen are the same address; the app and the sidecar need different ports"
        )
    is_local = is_loopback(listen) and is_loopback(address(announce))
    if not (options.join or options.pin or options.remote_pin or is_local):
        options.usage_error(
            "add --pin with the key that `smartgw gateways cluster-keys` shows, so that only "
            "gateways can call the app; only a host on a loopback address works without it"
        )
    return Direct(
        cluster=options.cluster,
        listen=listen,
        announce=announce,
        detects_address=detects_address,
        nats=options.nats or [DEFAULT_NATS_URL],
    )
