"""`smartgw init --token-store`: one command for every start of a gateway in a container."""

import argparse
import asyncio
import signal
import sys
import time
from collections.abc import Callable
from typing import Final

from smartgw.client.errors import CommandError
from smartgw.client.output import print_error
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import NO_DOMAIN
from smartgw.machine.cli.join import join_installation
from smartgw.machine.cli.setup import plan_machine
from smartgw.machine.supervisor.token_store import (
    REQUESTED,
    TokenSharing,
    TokenStore,
    check_location,
    load_balancer_address,
)

_POLL_SECONDS: Final = 2.0
_ATTEMPTS_PER_TOKEN: Final = 5
"""Fewer than the invalid tokens after which a gateway blocks an address."""


def sharing_from(args: argparse.Namespace) -> TokenSharing | None:
    """Return the token options, or None without `--token-store`. Raises CommandError."""
    if args.token_store is None:
        return None
    return TokenSharing(
        location=check_location(args.token_store),
        apps=args.agent_app or ["*"],
        hostnames=args.agent_hostname or [],
        auto_join=args.auto_join,
        controller=args.controller_token,
        controller_tenants=args.controller_tenant or [],
        peer_service=args.peer_service,
    )


def join_unless_first(
    args: argparse.Namespace, directory: MachineDirectory, store: TokenStore
) -> bool:
    """Join an installation, unless this machine has to create it.

    The agents' token shows that the cluster exists, so a first machine that has lost its disk
    joins the others instead of creating a second installation.

    Returns:
        Whether the machine has added its cluster to the installation of `--join-file`.
    """
    # The first process of a container ignores signals for which it has no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    if not plan_machine(args).id.endswith("-0") or asyncio.run(store.read("agent")):
        print_error(
            "smartgw init",
            "waiting for a running gateway to provide a token; if every gateway has lost its data, "
            "delete the agents' token from the store to start a new installation",
        )
        _join(args, directory, _stored_invitations(store))
        asyncio.run(store.write("gateway", ""))
    elif args.join_file is not None:
        _join(args, directory, lambda: _read_invitation(args))
        return True
    return False


def _stored_invitations(store: TokenStore) -> Callable[[], Invitation | None]:
    """Return a function that reads the store's gateway token, or else requests a token."""
    attempts = 0

    def read() -> Invitation | None:
        nonlocal attempts
        text = asyncio.run(store.read("gateway"))
        if text == REQUESTED:
            return None
        if text and attempts < _ATTEMPTS_PER_TOKEN:
            attempts += 1
            return Invitation.find(text)
        attempts = 0
        asyncio.run(store.write("gateway", REQUESTED))
        return None

    return read


def _read_invitation(args: argparse.Namespace) -> Invitation:
    invitation = Invitation.find(args.join_file.read_text())
    # The cluster's controller would connect to a hostname that the gateways do not serve.
    if invitation.hostname not in (f"api.{args.domain}", f"api.{NO_DOMAIN}"):
        raise CommandError(
            f"the token is for the installation at {invitation.hostname}; "
            "use the same domain in every cluster"
        )
    return invitation


def _join(
    args: argparse.Namespace,
    directory: MachineDirectory,
    read_invitation: Callable[[], Invitation | None],
) -> None:
    """Try to join until it succeeds."""
    args.placement = "pin"  # a new cluster must not take over apps for which it has no data
    service = args.peer_service
    reported = ""
    while True:
        try:
            address = asyncio.run(load_balancer_address(service)) if service else ""
            if invitation := read_invitation():
                join_installation(args, directory, invitation, load_balancer=address)
                return
        except (CommandError, ValueError, FileNotFoundError) as error:
            # Another machine may be joining, or DNS may not have this machine's name yet.
            if str(error) != reported:
                reported = str(error)
                print_error("smartgw init", f"cannot join yet, retrying: {error}")
        time.sleep(_POLL_SECONDS)
