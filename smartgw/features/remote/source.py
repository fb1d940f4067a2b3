"""Makes the bundles of gateways apart, and the differences to what they have (contract 16.9)."""

import asyncio
import threading
import time
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.features.remote.scope import Portion
from smartgw.state.desired import Desired
from smartgw.state.disk.bundle import BUNDLE, DIFFERENCE, BundleHead, BundleScope, write_bundle
from smartgw.state.disk.cache import in_slices
from smartgw.state.disk.checksums import Checksums
from smartgw_hosts.protocol.identity import Identity

_VERSIONS: Final = 8
"""Of each gateway. It needs more than the last one only if an answer was lost or refused."""
_IDLE_SECONDS: Final = 300.0
"""A gateway that has not asked for so long is forgotten, and may get a whole bundle."""


class _Served:
    """One gateway apart: its portion, and the versions that it may have."""

    def __init__(self, scope: BundleScope) -> None:
        self.asked_at = 0.0
        self.scope = scope
        self._portion = Portion(scope.cluster, scope.tenants)
        self._versions: dict[str, Checksums] = {}
        # Not of asyncio: a thread goes on after its request was cancelled.
        self._one = threading.Lock()

    def knows(self, version: str) -> bool:
        return version in self._versions

    def after(self, have: str, desired: Desired, identity: Identity, anyway: bool) -> bytes | None:
        with self._one:
            self._portion.follow(desired)
            checksums, values = self._portion.checksums, self._portion.values
            self._versions.pop(checksums.version, None)
            self._versions[checksums.version] = checksums
            base = self._versions.get(have)
            if len(self._versions) > _VERSIONS:
                del self._versions[next(iter(self._versions))]
            if base is checksums and not anyway:
                return None
            head = BundleHead(self.scope, desired.generation, time.time(), checksums.members())
            keys = in_slices(checksums if base is None else checksums.differing(base))
            form = BUNDLE if base is None else DIFFERENCE
            return write_bundle(head, ((key, values.get(key)) for key in keys), identity, form)


class BundleSource:
    """Remembers the gateways apart that have asked this one lately."""

    def __init__(self) -> None:
        self._served: dict[str, _Served] = {}
        self._aside = BackgroundExecutor()

    async def after(
        self, have: str, desired: Desired, scope: BundleScope, identity: Identity, anyway: bool
    ) -> bytes | None:
        """Return the signed bundle or difference for a gateway that has a version, or "".

        Return None if that is still its version, unless it wants the new head `anyway`.
        """
        now = time.monotonic()
        found = self._served.pop(scope.gateway, None)
        served = found if found is not None and found.scope == scope else _Served(scope)
        served.asked_at = now
        self._served[scope.gateway] = served
        while (oldest := next(iter(self._served.values()))).asked_at < now - _IDLE_SECONDS:
            del self._served[oldest.scope.gateway]
        # Long work takes turns. Differences do not wait for it.
        run = asyncio.to_thread if served.knows(have) else self._aside.run
        return await run(served.after, have, desired, identity, anyway)
