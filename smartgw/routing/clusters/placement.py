"""Decides whether a gateway may accept a write to a pinned or moved app (contract 4.9)."""

from typing import Final

from smartgw.base.errors import Reason
from smartgw.routing.clusters.view import ClusterView
from smartgw.routing.policy import AppPolicy
from smartgw_hosts.protocol.ids import ANY_CLUSTER

BEHIND_DETAIL: Final = "this gateway has not applied the app's latest owner yet"


def is_behind(policy: AppPolicy, epoch: int | None) -> bool:
    """Return whether the sender of a forward with this ownership epoch knows a newer record."""
    return epoch is not None and (epoch > policy.owner_epoch or policy.placement is None)


def forwarded_write_refusal(cluster: str, policy: AppPolicy, epoch: int | None) -> str | None:
    """Return why `cluster` must reject a forwarded write, or None.

    Args:
        epoch: the sender's ownership epoch, or None if the sender applied the formula.
    """
    if policy.owner not in (None, ANY_CLUSTER, cluster):
        return f"cluster {policy.owner} owns the app"
    if (epoch or 0) < policy.owner_epoch:
        return "the forwarding gateway has not applied the app's latest move"
    return None


def unlisted_owner_refusal(view: ClusterView, pinned: str | None) -> tuple[Reason, str] | None:
    """Return the error for a write if the cluster that the app is pinned to is not listed."""
    if pinned is None or pinned == ANY_CLUSTER or view.lists(pinned):
        return None
    return Reason.OWNER_UNLISTED, f"the app is pinned to cluster {pinned}"
