"""The gateway's part in key rotations: it advances their phases and re-encrypts secrets."""

import asyncio
import logging
import time
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from smartgw.control.context import Context
from smartgw.control.health.problems import ROTATION_UNFINISHED
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.records import (
    INSTALLATION_KEY,
    ROTATIONS,
    Rotation,
    key_chain_of,
)
from smartgw.features.gateways.rotation import plan
from smartgw.features.gateways.rotation.reencryption import Reencryption
from smartgw.features.gateways.service import membership_of
from smartgw.features.hosts.cache import HostsFolder
from smartgw.features.hosts.tunnels.keys import KeyTracker
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.disk.folder import BundleFolder
from smartgw.state.interface import BY_GATEWAY, ChangeRefused, Conflict, StateUnavailable
from smartgw.state.kinds import key_of
from smartgw.telemetry.problem import Finding
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

_STALLED_SECONDS: Final = 120.0
_POLL_SECONDS: Final = 0.5
_SAVE_SECONDS: Final = 2.0
"""How long a progress report waits for the disk, which must not block an urgent rotation."""
_MAX_HOSTS: Final = 1_000

_log = RateLimitedLogger(60.0, logging.getLogger(__name__))


def stalled_rotations(membership: Membership, now: float) -> Iterator[Finding]:
    for rotation in membership.rotating:
        obstacles = plan.obstacles(membership, rotation)
        if obstacles and rotation.since and now > rotation.since + _STALLED_SECONDS:
            facts = {
                "title": rotation.title,
                "why": "; ".join(obstacles[:3]),
                "next": "See what it needs with: smartgw gateways rotate --status",
            }
            yield Finding(ROTATION_UNFINISHED, facts)


class RotationService:
    """Runs on every gateway while a rotation is unfinished. Compare-and-swap resolves races."""

    def __init__(
        self, context: Context, host_keys: KeyTracker, certificates: CertificatesFeature
    ) -> None:
        self._context = context
        self._host_keys = host_keys
        self.reencryption = Reencryption(context, certificates)

    def wake(self, tasks: Tasks) -> None:
        """Start working if a change of the shared state requires it."""
        if not tasks.running("key rotations") and self._has_work():
            tasks.supervise(self._run, name="key rotations")

    async def keys_in_use(self) -> dict[str, Any]:
        """Return the keys that this gateway has loaded, and what still depends on older keys."""
        own_key = self._host_keys.own_key
        clusters = self._context.view.clusters
        return {
            "cluster_key": None if own_key is None else own_key.text,
            "listed_keys": {
                cluster.id: [key.text for key in cluster.keys]
                for cluster in (() if clusters is None else clusters.clusters)
            },
            "drain_timeout": self._context.settings.processes.drain_timeout,
            "hosts_behind": list(islice(self._host_keys.hosts_behind(), _MAX_HOSTS)),
            "encryption_keys": list(self.reencryption.key_ids),
            "reencrypted": self.reencryption.is_complete,
            # This comes last, so that it covers the state that the other fields describe.
            "state_saved": await self._save_state(),
        }

    async def _save_state(self) -> bool:
        """Save the state, and return whether a restart could load it without the previous keys."""
        try:
            async with asyncio.timeout(_SAVE_SECONDS):
                await self._context.shared.wait_until_saved(retry=False)
        except OSError:  # includes TimeoutError
            return False
        settings = self._context.settings
        path, seed_file = settings.state.dir, settings.identity.seed_file
        if path is None:
            return True
        folders = BundleFolder(path, seed_file), HostsFolder(path, settings.cluster, seed_file)
        return not any(folder.needs_retired_key() for folder in folders)

    def _has_work(self) -> bool:
        state = self._context.state
        if state.stored(INSTALLATION_KEY) is None:
            return False
        rotations = state.listed_records(ROTATIONS.prefix, Rotation)
        return any(rotation.phase != "done" for rotation in rotations)

    async def _run(self) -> None:
        store = self._context.store
        while store is not None and self._has_work():
            try:
                if store.live and self._plan(store.state):
                    await store.commit(self._plan, BY_GATEWAY)
                    await asyncio.sleep(0.01)
                    continue
            except (ChangeRefused, Conflict, StateUnavailable) as error:
                _log(logging.WARNING, "commit", f"cannot continue the key rotation yet: {error}")
            await asyncio.sleep(_POLL_SECONDS)

    def _plan(self, state: ConfigState) -> StateChange:
        membership = membership_of(state)
        if membership is None:
            return {}
        change = plan.advance(membership, time.time())
        for record in change.values():
            if not isinstance(record, Rotation) or record.phase != "switch":
                continue
            if record.cluster and (cluster := membership.cluster(record.cluster)):
                # Only a cluster's own gateways have its old key, and know its hosts.
                if cluster.id != self._context.settings.cluster:
                    return {}
                # The chain lets hosts that are offline now follow the switch later.
                old = self._host_keys.identity
                assert old is not None, "every machine has a cluster key"
                new = PublicKey.parse(record.new_key)
                chain = plan.with_successor(key_chain_of(state, cluster.id), old, new)
                return {key_of(chain): chain, **change}
        return change
