"""Which other gateways of this cluster, its siblings, have tunnels to the hosts of an app."""

import base64
import hashlib
import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Final, NamedTuple

from smartgw.routing.rules.document import HostSubset

MAX_BYTES: Final = 24_000
"""The share of a gateway's report for its tunneled apps, which is enough for almost 3,000 apps."""
_DIGEST_LENGTH: Final = 8
_MAX_CACHED: Final = 4_096

type _Labels = tuple[str, str, str]
"""A host's version, region and deployment."""
type LabeledApps = tuple[_Labels, Sequence[str]]
"""A host's labels and the IDs of its apps."""


class TunneledApps(NamedTuple):
    """The apps of a gateway's tunneled hosts that have the same version, region and deployment.

    `digests` is the concatenation of the apps' digests, because app IDs would not fit in a report.
    """

    version: str
    region: str
    deployment: str
    digests: str


class Summary(NamedTuple):
    """A gateway's tunneled apps, and the IDs of those with a host that did not fit."""

    groups: tuple[TunneledApps, ...]
    omitted: frozenset[str]


def _digest(app_id: str) -> str:
    return base64.b64encode(hashlib.blake2b(app_id.encode(), digest_size=6).digest()).decode()


def summarize(hosts: Iterable[LabeledApps], tenant_of: Callable[[str], str]) -> Summary:
    """Group the apps of these hosts for a report, omitting those beyond `MAX_BYTES`.

    The smallest tenants go first, so that one with many apps or versions crowds out only itself.
    """
    by_tenant: dict[str, dict[tuple[_Labels, str], None]] = {}
    for labels, app_ids in hosts:
        for app_id in app_ids:
            by_tenant.setdefault(tenant_of(app_id), {})[labels, app_id] = None
    groups: dict[_Labels, set[str]] = {}
    omitted = set()
    size = 0
    smallest_first = sorted(by_tenant.values(), key=_total_bytes)
    for labels, app_id in chain.from_iterable(smallest_first):
        if size <= MAX_BYTES:
            size += _DIGEST_LENGTH if labels in groups else _DIGEST_LENGTH + _group_bytes(labels)
        if size > MAX_BYTES:
            omitted.add(app_id)
        else:
            groups.setdefault(labels, set()).add(_digest(app_id))
    listed = (TunneledApps(*labels, "".join(sorted(apps))) for labels, apps in groups.items())
    return Summary(tuple(listed), frozenset(omitted))


def _group_bytes(labels: _Labels) -> int:
    """Return an upper bound for an empty group in a report, where its labels may be escaped."""
    return len(json.dumps(TunneledApps(*labels, digests="")))


def _total_bytes(apps: Collection[tuple[_Labels, str]]) -> int:
    return _DIGEST_LENGTH * len(apps) + sum(map(_group_bytes, {labels for labels, _ in apps}))


class SiblingTable:
    """The tunneled apps of each sibling, by its URL in the cluster directory.

    The table is only a hint. A sibling serves a request from its own routing table, or declines it.
    """

    def __init__(self, apps: Mapping[str, Sequence[TunneledApps]]) -> None:
        self.apps = apps
        self._cache: dict[tuple[str, HostSubset | None, str | None], frozenset[str]] = {}

    def serving(
        self, app_id: str, subset: HostSubset | None = None, deployment: str | None = None
    ) -> frozenset[str]:
        """Return the URLs of the siblings that have a tunnel to a matching host.

        Args:
            deployment: the request's model deployment, "" if it has none, or None for any.
        """
        key = app_id, subset, deployment
        urls = self._cache.get(key)
        if urls is None:
            if len(self._cache) >= _MAX_CACHED:
                self._cache.clear()
            digest = _digest(app_id)
            urls = self._cache[key] = frozenset(
                url
                for url, groups in self.apps.items()
                for group in groups
                if digest in group.digests and _matches(group, subset, deployment)
            )
        return urls


def _matches(group: TunneledApps, subset: HostSubset | None, deployment: str | None) -> bool:
    if subset is not None and subset.group:
        if group.deployment != subset.group:
            return False
    elif deployment is not None and group.deployment not in ("", deployment):
        return False
    return subset is None or subset.selects(group.version.encode(), group.region.encode())
