"""Tracks the invited hosts that lack their cluster's key, and therefore need a new invitation.

Such a host ends each connection before it has identified itself, so a gateway cannot tell it from a
host that is switched off. The hosts are therefore recorded when their cluster gets a new key
that the previous key has not signed.
"""

import shlex
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Final

from smartgw.base.wording import summarize_names
from smartgw.features.gateways.problems import HOSTS_NEED_INVITATION
from smartgw.features.gateways.records import Cluster
from smartgw.features.hosts.records import TOKENS
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.state.config_state import ConfigState
from smartgw.telemetry.problem import Finding, Subject

MAX_HOSTS: Final = 500
"""The number of host IDs that always fit in a cluster's record."""
_MAX_FINDINGS: Final = 20


def with_locked_out(state: ConfigState, cluster: Cluster) -> Cluster:
    """Return the cluster with its invited hosts locked out."""
    hosts = sorted({host_id for token in _tokens(state, cluster) for host_id, _ in token.hosts})
    return replace(cluster, locked_out=tuple(hosts[:MAX_HOSTS]))


def findings(state: ConfigState, cluster: Cluster) -> Iterator[Finding]:
    """Yield one finding for each invitation that the cluster's hosts need."""
    if not cluster.locked_out:
        return
    locked_out = set(cluster.locked_out)
    by_command: dict[str, list[str]] = {}
    for token in _tokens(state, cluster):
        for host_id, _ in token.hosts:
            if host_id in locked_out:
                by_command.setdefault(_invite_command(token), []).append(host_id)
    for command, hosts in islice(sorted(by_command.items()), _MAX_FINDINGS):
        facts = {
            "cluster": cluster.id,
            "hosts": summarize_names(sorted(hosts)),
            "command": command,
        }
        subject = Subject("invitation", command.removeprefix("smartgw invite host "))
        yield Finding(HOSTS_NEED_INVITATION, facts, subject)


def _tokens(state: ConfigState, cluster: Cluster) -> Iterator[EnrollmentToken]:
    # A supervisor gives the current key to the hosts that it runs.
    tokens = state.listed_records(TOKENS, EnrollmentToken)
    return (token for token in tokens if token.cluster == cluster.id and token.local_to is None)


def _invite_command(token: EnrollmentToken) -> str:
    """Return the command for an equivalent token, with which a host keeps its ID and key."""
    words = ["smartgw", "invite", "host"]
    for app in token.apps:
        words += ["--app", app]
    words += ["--cluster", token.cluster]
    if token.prefix:
        words += ["--prefix", token.prefix]
    if token.policy:
        words += ["--policy", token.policy]
    if token.uses > 1 or token.ephemeral:
        words += ["--uses", str(token.uses)]
    if token.ephemeral:
        words.append("--ephemeral")
    return shlex.join(words)
