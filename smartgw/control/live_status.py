"""Whether an app or a hostname is live. The status feature computes it, and others display it."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from functools import cached_property
from itertools import chain
from typing import Any, Final, Literal, NamedTuple

from pydantic import Field

from smartgw.base.permissions import Permission, Permissions
from smartgw.control.api.models import Model, Time, rfc3339
from smartgw.routing.host_score import HostFault
from smartgw.routing.model_catalog import Deployment
from smartgw.telemetry.status_reasons import AppReason, StatusReason

HOST_FAULTS: Final[tuple[AppReason, ...]] = (
    "app_unreachable",
    "app_unhealthy",
    "hosts_unreachable",
)
HOST_REASONS: Final[tuple[AppReason, ...]] = (
    "hosts_drained",
    *HOST_FAULTS,
    "no_matching_hosts",
    "no_hosts_in_owner",
    "no_hosts",
)
"""Why a cluster has no host for a request, most specific first."""


class LiveState(StrEnum):
    """Whether requests reach an app.

    `degraded` is live but at risk. `pending` is still being set up, and has never been live. While
    an app is `read_only`, its writes fail and other clusters serve its reads. An app that is
    `sleeping` is live too: it has no host now, and a request wakes it.
    """

    LIVE = "live"
    SLEEPING = "sleeping"
    DEGRADED = "degraded"
    PENDING = "pending"
    READ_ONLY = "read_only"
    DOWN = "down"


class Wake(Enum):
    """How the wake of a sleeping app is going."""

    STARTING = auto()
    FAILED = auto()


_CHOSEN: Final[Mapping[str | None, str]] = {
    "app_retired": "Retired",
    "app_suspended": "Suspended",
    "domain_paused": "Paused",
    "domain_released": "Removed",
    "removed": "Removed",
    "sleeping": "Sleeping",
    "tenant_suspended": "Suspended",
}
"""The label of each reason or state that somebody has chosen."""

MAINTENANCE_MESSAGE: Final = "The app shows a maintenance page."
"""Stored outages are recognized by this text, because an explicit 503 has the same reason."""

ActionName = Literal["add_host", "resume_app", "resume_tenant"]


def status_words(state: str, reason: str | None, *, is_maintenance: bool = False) -> dict[str, Any]:
    """Return the fields `label` and `chosen` of a `StatusView`."""
    chosen = "In maintenance" if is_maintenance else _CHOSEN.get(reason or state)
    return {"label": chosen or state.replace("_", "-").capitalize(), "chosen": bool(chosen)}


class Reader(Enum):
    """Who reads advice: a domain's owner, those who run an app, or those who run the gateways."""

    DOMAIN_OWNER = auto()
    TENANT = auto()
    OPERATOR = auto()

    @classmethod
    def of(cls, permissions: Permissions, *, is_visitor: bool = False) -> Reader:
        """Return who is behind a credential."""
        if is_visitor or permissions.granted.isdisjoint((Permission.READ, Permission.WRITE)):
            return cls.DOMAIN_OWNER
        return cls.OPERATOR if permissions.can_access(None) else cls.TENANT


class Action(NamedTuple):
    """A next step that the API can take. `target` is the ID of an app or a tenant."""

    name: ActionName
    target: str
    needs_operator: bool = False


class ActionView(Model):
    """A next step that a page can offer as a button."""

    name: ActionName = Field(examples=["add_host"])
    target: str = Field(examples=["shop"], description="The ID of the app or the tenant.")


class StatusView(Model):
    """Whether visitors can reach an app or a hostname, and what to do if they cannot."""

    live: bool = Field(description="Whether a visitor's reads and writes reach the app.")
    state: LiveState = Field(examples=["down"])
    label: str = Field(examples=["Down"], description="What to call the state on a page.")
    chosen: bool = Field(
        examples=[False],
        description="Whether it is paused, suspended, retired, removed, sleeping or in "
        "maintenance, as opposed to having failed.",
    )
    reason: StatusReason | None = Field(
        examples=["certificate_expired"],
        description="The cause, or null if `state` is `live` or `sleeping`.",
    )
    message: str = Field(examples=["The certificate has expired."])
    next_step: str | None = Field(
        examples=["Allow the CA in the domain's CAA records."],
        description="What the caller can do, or for a custom domain, what its owner can do.",
    )
    action: ActionView | None = Field(examples=[None], description="What the caller can do.")
    since: Time = Field(
        description="When this gateway noticed the state. A restart of the gateway can reset it."
    )
    reads_served_by: list[str] = Field(
        examples=[[]], description="The clusters that serve the reads, if `state` is `read_only`."
    )


class AvoidedHost(Model):
    """A host or an upstream URL that an app's requests avoid, because others serve them better."""

    app_id: str = Field(examples=["shop"])
    cluster: str = Field(examples=["eu-1"])
    host: str = Field(examples=["shop-1"], description="The host ID or the upstream URL.")
    reason: HostFault = Field(examples=["truncated"])
    message: str = Field(examples=["truncated responses"])
    lasting: bool = Field(description="Whether it is reported as the problem `host_avoided`.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The status of an app or a hostname. Tenants see all of it but the operator's advice.

    Attributes:
        reason: A stable code for the cause, or None if the state is `LIVE` or `SLEEPING`.
        tenant_step, operator_step: Replace `next_step` for these readers.
        since: When the state began, in Unix seconds.
        standbys: The clusters that serve the reads of an app that is read-only.
        lost_cluster: The unreachable cluster that is the cause, if there is one.
        is_indirect: Whether the reason is about another app, to which a route leads.
        is_maintenance: Whether the `fixed_error` is a maintenance page.
        is_ready_to_switch: Whether every gateway would serve this custom domain's visitors.
    """

    state: LiveState
    reason: StatusReason | None = None
    message: str
    next_step: str | None = None
    tenant_step: str | None = None
    operator_step: str | None = None
    action: Action | None = None
    since: float
    standbys: tuple[str, ...] = ()
    lost_cluster: str = ""
    is_indirect: bool = False
    is_maintenance: bool = False
    is_ready_to_switch: bool = False

    @property
    def live(self) -> bool:
        """Whether a visitor's reads and writes reach the app."""
        return self.state in (LiveState.LIVE, LiveState.SLEEPING, LiveState.DEGRADED)

    @property
    def is_outage(self) -> bool:
        """Whether writes fail although they used to work, or should."""
        return self.state in (LiveState.DOWN, LiveState.READ_ONLY)

    def words(self) -> dict[str, Any]:
        """Return `label` and `chosen`. Nobody chose that an app fails for want of another."""
        reason = None if self.is_indirect else self.reason
        return status_words(self.state.value, reason, is_maintenance=self.is_maintenance)

    def step_for(self, reader: Reader) -> str | None:
        """Return the next step that a reader can take."""
        steps = {Reader.TENANT: self.tenant_step, Reader.OPERATOR: self.operator_step}
        return steps.get(reader) or self.next_step

    def view(self, reader: Reader) -> dict[str, Any]:
        """Return the JSON values of a `StatusView`."""
        words = self.words()
        is_pending = self.state is LiveState.PENDING and self.reason != "probe_pending"
        if is_pending and self.is_ready_to_switch:
            words["label"] = "Ready to switch"
        action = None if reader is Reader.DOMAIN_OWNER else self.action
        if action is not None and action.needs_operator and reader is not Reader.OPERATOR:
            action = None
        return {
            "live": self.live,
            "state": self.state.value,
            **words,
            "reason": self.reason,
            "message": self.message,
            "next_step": self.step_for(reader),
            "action": action and {"name": action.name, "target": action.target},
            "since": rfc3339(self.since),
            "reads_served_by": list(self.standbys) if self.state is LiveState.READ_ONLY else [],
        }


@dataclass(frozen=True, kw_only=True)
class LostApps:
    """The apps that an unreachable cluster has taken down.

    Attributes:
        read_only: The clusters that serve the reads of each app that has any.
        down: The other apps.
    """

    read_only: Mapping[str, Sequence[str]] = field(default_factory=dict)
    down: Sequence[str] = ()

    @cached_property
    def target(self) -> str | None:
        """The cluster that should take over, because it has standbys for the most apps.

        It is the same at every gateway, so that nobody promotes a database in two clusters.
        """
        counts = Counter(chain.from_iterable(self.read_only.values()))
        return min(counts, key=lambda cluster: (-counts[cluster], cluster), default=None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Transition:
    """A change of a status's state, reason or readiness to switch, as this gateway observed it.

    Attributes:
        kind: `domain` for a custom domain, and `hostname` for any other name.
        name: The hostname or the app ID.
        app_id: None for the gateways' own hostnames.
        before: None if the name is new, or if this gateway has just started.
        after: None if the name was removed.
    """

    kind: Literal["app", "domain", "hostname"]
    name: str
    app_id: str | None
    before: Status | None
    after: Status | None


_UNKNOWN = Status(
    state=LiveState.PENDING,
    reason="status_unknown",
    message="The status is unknown, because this gateway runs without the status feature.",
    since=0,
)


class Statuses:
    """The status feature, as seen by the features below it. This base class knows no status."""

    def hostname(self, hostname: str, app_id: str | None) -> Status | None:
        """Return the status of an app's hostname or domain, or None if it has no such name.

        Several apps can claim one domain. `app_id` is None for the gateways' own hostnames.
        """
        return None

    def reachability(self, hostname: str, app_id: str) -> Status | None:
        """Like `hostname`, but only whether visitors reach the gateways, whatever the app does."""
        return None

    def app(self, app_id: str) -> Status:
        """Return the status of an app, which is pending if the app is not registered."""
        return _UNKNOWN

    def deployment(self, app_id: str, deployment: Deployment) -> Status:
        """Return whether calls can reach a deployment of a catalog. `since` is not tracked."""
        return _UNKNOWN

    def has_standby(self, app_id: str, cluster: str) -> bool:
        """Return whether a cluster has a healthy host for an app, or the app needs no hosts."""
        return False

    def healthy_clusters(self, app_id: str) -> set[str]:
        """Return the clusters in which an app has a healthy host, as of their last reports."""
        return set()

    def watch_hosts(self, listener: Callable[[str], None]) -> None:
        """Call `listener` with an app's ID whenever the condition of its hosts has changed."""

    def note_wake(self, app_id: str, wake: Wake | None) -> None:
        """Note how an app's wake is going, or that it is over."""

    def lost_apps(self, cluster: str) -> LostApps:
        """Return the apps that are down or read-only because a cluster is unreachable."""
        return LostApps()

    def avoided_by_app(self, app_id: str) -> Sequence[AvoidedHost]:
        """Return the hosts and upstream URLs that an app's requests avoid at any gateway."""
        return ()

    def avoided_at_host(self, cluster: str, host_id: str) -> Sequence[AvoidedHost]:
        """Return an entry for each app, of any tenant, whose requests avoid a host."""
        return ()

    def resume_outages(
        self, starts: Mapping[str, float], have_run: Mapping[str, str], since: float
    ) -> None:
        """Continue with what this gateway knew before its restart.

        Args:
            starts: When the outage began of each app that was down, in Unix seconds.
            have_run: The tenant of each app that was past its setup.
            since: The Unix time since which the gateway has been recording this.
        """

    def subscribe(self, listener: Callable[[Transition], None]) -> Callable[[], None]:
        """Call `listener` on every transition. Return a function that unsubscribes it."""
        return lambda: None

    async def recheck(self, hostname: str) -> None:
        """Probe a hostname now, and retry its certificate. The caller limits the rate."""
