"""`smartgw init --token-store`: one command for every start of a gateway in a container."""

import argparse
import asyncio
import base64
import signal
import sys
import time
from collections.abc import Callable
from typing import Final

from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, SealedBox

from smartgw.client.errors import CommandError
from smartgw.client.files import read_file
from smartgw.client.output import print_error
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.records import NO_DOMAIN
from smartgw.machine.cli.join import join_installation
from smartgw.machine.cli.setup import plan_machine
from smartgw.machine.supervisor.token_store import (
    REQUEST,
    TokenSharing,
    TokenStore,
    check_location,
    load_balancer_address,
)

_POLL_SECONDS: Final = 2.0
_ATTEMPTS_PER_TOKEN: Final = 5
"""Fewer than the invalid tokens after which a gateway blocks an address."""
_POLLS_PER_ANSWER: Final = 3
"""How often a machine sees another's token before it assumes that the other has stopped."""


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
        policy_dir=args.policy_dir and str(args.policy_dir.absolute()),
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
        _join(args, directory, TokenRequester(store).poll)
    elif args.join_file is not None:
        _join(args, directory, lambda: _read_invitation(args))
        return True
    return False


class TokenRequester:
    """Gets gateway tokens through the store's slot, which all waiting machines take turns to use.

    Tokens are encrypted to a key that exists only in this process.
    """

    def __init__(self, store: TokenStore) -> None:
        self._store = store
        self._key = PrivateKey.generate()
        self._attempts: list[Invitation] = []
        self._waited = 0

    def poll(self) -> Invitation | None:
        """Return a token to try, or None while waiting for one. Raises CommandError."""
        if self._attempts:
            return self._attempts.pop()
        text = asyncio.run(self._store.read("gateway"))
        try:
            token = SealedBox(self._key).decrypt(base64.b64decode(text)).decode()
        except CryptoError, ValueError:
            self._waited = 0 if REQUEST.fullmatch(text) else self._waited + 1
            if not text or self._waited > _POLLS_PER_ANSWER:
                self._waited = 0
                key = base64.b64encode(bytes(self._key.public_key)).decode()
                asyncio.run(self._store.write("gateway", f"requested {key}"))
            return None
        asyncio.run(self._store.write("gateway", ""))
        self._attempts = [Invitation.find(token)] * _ATTEMPTS_PER_TOKEN
        return self._attempts.pop()


def _read_invitation(args: argparse.Namespace) -> Invitation:
    invitation = Invitation.find(read_file(args.join_file))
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
