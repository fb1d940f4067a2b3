"""Pins a new app to the cluster of its first host.

Hosts are not part of the shared state, so an app counts as new only if no stored enrollment or used
join token names it, and every cluster confirms that it knows no host of the app. The pin is written
with compare-and-swap on the whole bucket, so it loses against any concurrent enrollment or pin.
"""

from collections.abc import Container
from dataclasses import replace

from pydantic import Field

from smartgw.control.api.models import Id, Model
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.relay import ReadCall
from smartgw.control.api.resources import name_taken, store_of
from smartgw.control.api.responses import newer_version
from smartgw.control.context import Context
from smartgw.features.apps.deleted import get_marker, was_deleted
from smartgw.features.apps.placement import check_known
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import App, app_key
from smartgw.features.hosts.dialed import TunneledHosts
from smartgw.features.hosts.known_hosts import KnownHosts
from smartgw.features.hosts.records import tokens_naming
from smartgw.features.hosts.registry.records import HostState
from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Conflict, NameTaken, StateUnavailable
from smartgw.state.lookups import BY_APP
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.shell import shell
from smartgw_hosts.tunnel.inventory import split_host_id


class HostPresence(Model):
    """What a gateway knows about the hosts of an app."""

    has_hosts: bool = Field(
        description="Whether a verified host announces the app, or an enrollment names it."
    )
    healthy_hosts: int = Field(
        examples=[2], description="The number of the app's hosts in this cluster that are healthy."
    )
    allows_hosts: bool = Field(
        description=(
            "Whether an enrollment in this cluster allows the app, even by a wildcard. Agents do "
            "not count, because they register every app that they have served."
        )
    )


class PinWrite(Model):
    """The cluster that the app's first host is about to join."""

    cluster: Id = Field(examples=["eu-1"])


class PinResult(Model):
    """The owner of an app after a request to pin it."""

    owner: str | None = Field(examples=["eu-1"], description="Null if the owner is unknown.")
    pinned: bool = Field(description="Whether this request pinned the app.")


class PinApi(Endpoints, tag="apps"):
    """Decides whether an app is new, and pins it."""

    def __init__(
        self, context: Context, known: KnownHosts, dialed: TunneledHosts, trust: EnrollmentRegistry
    ) -> None:
        self._context = context
        self._known = known
        self._dialed = dialed
        self._trust = trust

    @endpoint(
        "GET",
        "/api/v3/apps/{app_id}/host-presence",
        HostPresence,
        relayed=True,
        scope=OperationScope.PLATFORM,
        documented=False,
    )
    async def read_host_presence(self, call: ReadCall) -> Reply:
        """Check whether an app has hosts.

        Considers hosts in any state and enrollments, and also works for unregistered apps.
        """
        app_id = call.path["app_id"]
        cluster = self._context.settings.cluster
        allowed = any(
            item.cluster == cluster and not self._is_agent(item.host_id)
            for item in self._trust.allowing(self._context.state, app_id)
        )
        healthy = sum(
            app_id in host.apps and host.state is HostState.HEALTHY
            for host in self._known.of_apps((app_id,))
        )
        return Reply(
            {
                "has_hosts": self._has_local_hosts(app_id),
                "healthy_hosts": healthy,
                "allows_hosts": allowed,
            }
        )

    @endpoint(
        "POST",
        "/api/v3/apps/{app_id}/pin",
        ResponseSpec(200, "The app's owner, which may be another cluster.", PinResult),
        ResponseSpec(409, "The app cannot be registered."),
        scope=OperationScope.PLATFORM,
    )
    async def pin_app(self, call: ApiRequest, body: PinWrite) -> Reply:
        """Pin a new app to a cluster.

        Call this before enrolling the app's first host. It registers the app if necessary. Nothing
        changes if there is only one cluster, or if the app has an `owner`, hosts or enrollments, or
        has ever moved. A move removes the pin.
        """
        context = self._context
        app_id = call.path["app_id"]
        store = store_of(context)
        check_known(context.view, body.cluster)

        def register(state: ConfigState) -> StateChange:
            if app_key(app_id) in state.records or not _is_unplaced(state, app_id):
                return {}
            if context.settings.apps == "registered" or was_deleted(state, app_id):
                raise ChangeRefused(
                    "not_registered",
                    f'App "{app_id}" is not registered. Run: '
                    f"{shell(t'smartgw apps create APP --owner {body.cluster}')}",
                )
            return {app_key(app_id): App(app_id)}

        def pin(state: ConfigState) -> StateChange:
            app = get_app(state, app_id)
            if app is None or not _is_unplaced(state, app_id):
                return {}
            epoch = app.owner_epoch + 1
            return {app_key(app_id): replace(app, owner=body.cluster, owner_epoch=epoch)}

        pinned = False
        try:
            await store.sync()
            if (
                context.view.affinity
                and context.view.peers
                and _is_unplaced(store.state, app_id)
                and not await self.has_hosts(app_id)
            ):
                # A separate change, because rolling back an app's creation deletes the app.
                if (await store.commit(register, call.intent)).change:
                    subject = {"app_id": app_id}
                    await context.audit.record(
                        call, "app.create", subject, before=None, after={"owner": None}
                    )
                move = replace(call.intent, moves_apps=True)
                pinned = bool((await store.commit(pin, move)).change)
        except NameTaken as error:
            raise name_taken(call, store.state, error, "/label") from None
        except Conflict:
            raise newer_version("the app") from None
        if pinned:
            await context.audit.record(
                call,
                action="app.pin",
                subject={"app_id": app_id},
                before={"owner": None},
                after={"owner": body.cluster},
            )
        owner = body.cluster if pinned else context.apps.owner(app_id)
        return Reply(PinResult(owner=owner, pinned=pinned))

    async def owner_for_joined_host(
        self, app_id: str, cluster: str, joined: Container[str]
    ) -> str | None:
        """Return the `owner` with which a joining host or an agent registers a new app.

        A host is trusted less than an operator, so even a wildcard enrollment in another cluster
        prevents the pin: that cluster may have had hosts of the app.

        Args:
            joined: The IDs of the hosts or agents that introduce the app.

        Raises:
            StateUnavailable: A cluster did not answer.
        """
        if (
            not self._needs_pin(app_id, cluster)
            or self._has_local_hosts(app_id, ignored=joined)
            or await self._has_remote_hosts(app_id, or_wildcards=True)
        ):
            return None
        return cluster if _is_unplaced(self._context.state, app_id) else None

    async def has_hosts(self, app_id: str) -> bool:
        """Return whether any cluster has a host or an enrollment. Raises StateUnavailable."""
        return self._has_local_hosts(app_id) or await self._has_remote_hosts(app_id)

    def _is_agent(self, host_id: str) -> bool:
        """Return whether a host is a known agent, or shares a token with one, as former pods do."""
        agents = self._dialed.agents
        return host_id in agents or any(
            other in agents for token in self._trust.tokens_of(host_id) for other, _ in token.hosts
        )

    def _needs_pin(self, app_id: str, cluster: str) -> bool:
        view = self._context.view
        return view.affinity and view.owner(app_id) not in (None, cluster)

    def _has_local_hosts(self, app_id: str, ignored: Container[str] = ()) -> bool:
        if app_id in self._trust.enrolled_apps():
            return True
        # Anyone on NATS can announce an unverified host.
        return any(
            app_id in host.apps
            and host.verified_at is not None
            and split_host_id(host.host_id)[0] not in ignored
            for host in self._known.announcing((app_id,))
        )

    async def _has_remote_hosts(self, app_id: str, *, or_wildcards: bool = False) -> bool:
        """Query the other clusters. Raises StateUnavailable if one of them does not answer."""
        peers = self._context.view.peers
        answers = await self._context.api.relay.query_all(
            self.operations["read_host_presence"], {"app_id": app_id}
        )
        silent = set(peers)
        for name, answer in answers.items():
            cluster = name.partition("/")[0]
            if answer is None or cluster not in peers:
                continue
            if answer.get("has_hosts") or (or_wildcards and answer.get("allows_hosts")):
                return True
            silent.discard(cluster)
        if silent:
            raise StateUnavailable(
                f"no gateway of {', '.join(sorted(silent))} confirmed that the app has no hosts"
            )
        return False


def _has_own_placement(state: ConfigState, app: App) -> bool:
    """Return whether an app's placement is more than the epoch that a deleted app has left."""
    marker = get_marker(state, app.app_id)
    first_epoch = 0 if marker is None else marker.owner_epoch
    return app.owner is not None or app.moving_to is not None or app.owner_epoch > first_epoch


def _is_unplaced(state: ConfigState, app_id: str) -> bool:
    """Return whether the shared state has neither an owner nor a trace of a host for an app."""
    app = get_app(state, app_id)
    if app_key(app_id) in state.unreadable or (app is not None and _has_own_placement(state, app)):
        return False
    if any(token.used or token.ended for token in tokens_naming(state, app_id)):
        return False
    return not any(state.find(Enrollment, BY_APP, app_id))
