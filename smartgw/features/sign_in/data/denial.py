"""Explains why a `sign_in` rule does not admit somebody who has signed in."""

from collections.abc import Collection
from typing import Final

from smartgw.features.sign_in.data.tickets import Ticket
from smartgw.proxy.plugins.sign_in import SignInPlugin

_MAX_NAMES: Final = 3


def explain_denial(rule: SignInPlugin, ticket: Ticket) -> str:
    """Say what the rule requires, and what the provider sent instead.

    Anybody with an account at the provider can read this, so it never has a listed address.
    """
    wanted = []
    received = []
    if rule.emails:
        wanted.append("a listed email address")
    if rule.domains:
        wanted.append(f"an email address at {_some_of(rule.domains)}")
    if wanted:
        received.append(f"the address {ticket.email}" if ticket.email else "no verified address")
    if rule.groups:
        wanted.append(f"membership in {_some_of(rule.groups)}")
        received.append(_describe_groups(ticket))
    return (
        f"This page requires {', or '.join(wanted)}. "
        f"Your identity provider sent {', and '.join(received)}."
    )


def _some_of(names: Collection[str]) -> str:
    shown = [f'"{name}"' for name in sorted(names)[:_MAX_NAMES]]
    if len(names) > _MAX_NAMES:
        shown.append(f"{len(names) - _MAX_NAMES} more")
    return " or ".join(shown)


def _describe_groups(ticket: Ticket) -> str:
    if ticket.groups_omitted:
        return "no groups, because you are in too many for a token"
    return "only other groups" if ticket.has_groups else "no groups"
