"""The core services that are available to a feature, and what features provide through them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from smartgw.control.api.services import ApiServices
from smartgw.control.live_status import Statuses
from smartgw.control.providers import AppDeletions, Tenancy
from smartgw_hosts.protocol.identity import PublicKey

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping

    from smartgw.control.api.application import Api
    from smartgw.control.credential_use import CredentialUse
    from smartgw.control.event_source import EventSource
    from smartgw.control.handover import Handover
    from smartgw.control.providers import (
        ClaimSteps,
        EnrollingToken,
        HostAccess,
        PendingChanges,
        RecentTraffic,
    )
    from smartgw.proxy.auth.jwt import Caller
    from smartgw.state.config_state import ConfigState, StateChange


class Context(ApiServices):
    """The core services of a gateway. `control/core.py` creates, starts and stops them.

    The members that `__init__` sets are how a feature serves the features below it. The providing
    feature replaces the default in its constructor, so read them only after all features exist.
    If no default would be safe, `app.py` requires the providing feature.

    Features also fill in these hooks of the core services:

    - apps: `apps`
    - changes: `changes.retain`
    - clusters: `view`, `heartbeat.unreachable`
    - credentials: `credentials.verify_api_token`
    - dns: `drain.must_keep_accepting`
    - gateways: `store.is_disk_full`, `monitor.runtime`
    - hosts: `readiness.hosts`, the local dialer's `notice_for`
    - remote: `shared`, `api.authenticate_gateway`, `api.is_served`
    - tenants: `api.admission`, `credentials.is_tenant_deleted`
    - tunnels: `handover.on_sync`, the local dialer's `cluster_keys`
    """

    api: Api
    credential_use: CredentialUse
    handover: Handover

    def __init__(self) -> None:
        self.event_sources: tuple[EventSource, ...] = ()
        """What webhooks report. Any feature can add sources."""

        # The changes feature
        self.app_deletions = AppDeletions()

        # The clusters feature
        self.directory_age: Callable[[], float | None] = lambda: None
        """Returns the seconds since the list of clusters was confirmed."""

        # The domains feature
        self.explain_claims: ClaimSteps = lambda hostname, is_selected: []

        # The gateways feature
        self.host_access: HostAccess | None = None

        # The probes feature
        self.reaches_gateways: Callable[[str], Awaitable[bool]] | None = None
        """Returns whether requests for a domain arrive at the gateways. Set in `load`."""

        # The remote feature
        self.remote_gateways: Callable[[], Mapping[str, Collection[str]]] = dict
        """Returns the tenants of each registered remote gateway, by its name."""
        self.remote_keys: Callable[[Collection[str]], tuple[PublicKey, ...]] = lambda apps: ()
        """Returns the keys of the remote gateways that may call a host with these apps."""
        self.gateway_tenants: Callable[[Caller], Collection[str]] = lambda caller: ()
        """Returns the tenants of the remote gateway that makes an API call."""

        # The rollouts feature
        self.pending_changes: PendingChanges = lambda state, tenant: ()
        self.count_rollouts: Callable[[ConfigState, str], int] = lambda state, tenant: 0
        """Returns the number of a tenant's rollouts in progress."""

        # The sign-in feature
        self.end_app_sessions: Callable[[ConfigState, str, float], StateChange] = lambda *_: {}
        """Plans to end the sessions in apps that a person has begun up to a Unix time."""

        # The status feature
        self.statuses = Statuses()

        # The tenants feature
        self.tenancy: Callable[[ConfigState], Tenancy] = lambda state: Tenancy()

        # The traffic feature
        self.recent_traffic: RecentTraffic = lambda apps, seconds: (0, 0)

        # The tunnels feature
        self.token_of: Callable[[str], EnrollingToken | None] = lambda host_id: None
        self.has_tunnels: Callable[[], bool] = lambda: False
        """Returns whether a tunneled host can serve requests."""
