"""Decides what the client of an explained request would get.

A gateway's explanation ends where the request leaves it. The verdict follows the request further,
into the other clusters.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, Literal

from pydantic import Field

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.control.api.models import Model
from smartgw.control.live_status import Status

type Explanation = Mapping[str, Any]


class Verdict(Model):
    """What the client would get, including what happens in other clusters."""

    state: Literal["ok", "at_risk", "depends", "fails", "unknown"] = Field(
        description="`at_risk` if the request reaches a host although something is wrong, and "
        "`unknown` if a cluster could not be asked about its hosts."
    )
    message: str = Field(examples=["A host serves this request."])
    status: int | None = Field(default=None, description="The status, if the request fails.")
    reason: str | None = Field(default=None, description="The error reason, if the request fails.")
    cluster: str | None = Field(
        default=None, examples=["eu-1"], description="The cluster whose host gets the request."
    )


class Peer(Enum):
    """What another cluster can do with a request."""

    HAS_HOST = auto()
    HAS_NO_HOST = auto()
    WAITS_FOR_HOST = auto()
    WAKES_APP = auto()
    UNREACHABLE = auto()
    UNKNOWN = auto()


def is_local(attempt: Mapping[str, Any]) -> bool:
    """Return whether an attempt stays in the cluster of the gateway that makes it."""
    return attempt["role"] in ("local", "sibling")


def peer_of(explanation: Explanation) -> Peer:
    """Return what a cluster's own explanation of a request says about its hosts."""
    if any(map(is_local, explanation["attempts"])):
        return Peer.HAS_HOST
    if explanation.get("wakes_app"):
        return Peer.WAKES_APP
    if explanation["attempts"] or explanation["reason"] == Reason.NO_UPSTREAM:
        return Peer.WAITS_FOR_HOST if explanation.get("waits_for_host") else Peer.HAS_NO_HOST
    return Peer.UNKNOWN


def verdict_of(explanation: Explanation, peers: Mapping[str, Peer], app: Status | None) -> Verdict:
    """Return the verdict.

    Args:
        peers: The other clusters of the attempts, up to the first one that has a host.
        app: The status of the app, if the request is for one.
    """
    match explanation["outcome"]:
        case "wakes":
            return _waking(app)
        case "refused" if explanation.get("waits_for_host"):
            return _waiting()
        case "refused":
            return _failure(explanation["status"], explanation["reason"], explanation["detail"])
        case "preflight":
            message = "The gateway responds with 204, because this is a CORS preflight."
            return Verdict(state="ok", message=message)
        case "api":
            return Verdict(state="ok", message="The gateway's API serves this request.")
        case "answered":
            status = explanation["status"]
            message = f"The app's rules respond with {status}."
            if status >= 400:
                return Verdict(state="fails", message=message, status=status)
            return Verdict(state="ok", message=message)
    verdict = _delivery(explanation, peers, app) if explanation["attempts"] else None
    if verdict is not None and verdict.state == "ok" and app is not None and _is_failing(app):
        message = f"{verdict.message} {app.message}"
        verdict = Verdict(state="at_risk", message=message, cluster=verdict.cluster)
    if verdict is not None and not (verdict.state == "ok" and explanation["depends_on"]):
        return verdict
    message = f"The result depends on {', and on '.join(explanation['depends_on'])}."
    return Verdict(state="depends", message=message, cluster=verdict.cluster if verdict else None)


def _is_failing(app: Status) -> bool:
    return app.is_outage or app.reason == "requests_failing"


def _delivery(explanation: Explanation, peers: Mapping[str, Peer], app: Status | None) -> Verdict:
    """Follow the attempts until one reaches a host."""
    obstacles: list[str] = []
    failure = Reason.NO_UPSTREAM
    for attempt in explanation["attempts"]:
        cluster = attempt["cluster"]
        peer = Peer.HAS_HOST if is_local(attempt) else peers.get(cluster, Peer.UNKNOWN)
        if peer is Peer.HAS_HOST:
            if doubt := _doubt(attempt):
                obstacles.append(doubt)
            served = "A host serves this request."
            if cluster != explanation["cluster"]:
                served = f"The request is forwarded to cluster {cluster}, which has a host for it."
            elif obstacles:
                served = f"The request goes to a host in cluster {cluster}."
            message = " ".join((*obstacles, served))
            return Verdict(state="at_risk" if obstacles else "ok", message=message, cluster=cluster)
        if peer is Peer.UNKNOWN:
            unknown = f"The request goes to cluster {cluster}, whose hosts are unknown."
            return Verdict(state="unknown", message=" ".join((*obstacles, unknown)))
        if peer is Peer.UNREACHABLE:
            failure = Reason.PEER_UNREACHABLE
            obstacles.append(f"Cluster {cluster} is unreachable.")
        elif attempt["role"] == "owner" or len(explanation["attempts"]) == 1:
            obstacles.append(f"Cluster {cluster} has no healthy host for this request.")
    wakes = explanation.get("wakes_app") or Peer.WAKES_APP in peers.values()
    if wakes and failure is Reason.NO_UPSTREAM:
        return _waking(app)
    waits = explanation.get("waits_for_host") or Peer.WAITS_FOR_HOST in peers.values()
    if waits and failure is Reason.NO_UPSTREAM:
        return _waiting()
    spec = ERROR_SPECS[failure]
    return _failure(spec.status, failure.value, " ".join(obstacles) or spec.text)


def _doubt(attempt: Mapping[str, Any]) -> str:
    if attempt["circuit_open"]:
        return f"Recent requests to cluster {attempt['cluster']} have failed."
    hosts = attempt["hosts"]
    if hosts and all(host["suspect"] or host.get("failing") or host.get("error") for host in hosts):
        return "Recent requests to each of its hosts have failed."
    return ""


def _waking(app: Status | None) -> Verdict:
    if app is not None and app.reason == "wake_failed":
        message = f"{app.message} The request asks again, and waits."
        return _waiting().model_copy(update={"message": message})
    message = "The app is sleeping. The request wakes it, and waits until it has started."
    return Verdict(state="ok", message=message)


def _waiting() -> Verdict:
    reason = Reason.NO_UPSTREAM
    status = ERROR_SPECS[reason].status
    message = (
        "The request waits for a host that has just left or is busy. If none returns in time, "
        f"the gateway responds with {status} {reason.value}."
    )
    return Verdict(state="depends", message=message, status=status, reason=reason.value)


def _failure(status: int, reason: str, detail: str) -> Verdict:
    message = f"The gateway responds with {status} {reason}{f': {detail}' if detail else '.'}"
    return Verdict(state="fails", message=message, status=status, reason=reason)
