"""Decides how a controller changes an app that the controllers of other clusters may also hold.

Each controller records the digest that it wants in a label. The stored content changes only when
all holders want the same digest, so clusters never overwrite each other in turn. Guards do not
wait for that: a holder adds its new guards to the stored routes at once.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from hashlib import sha256
from typing import Final

from smartgw.features.apps.holders import GUARDS_PREFIX, HOLDER_PREFIX, SERVED_LABEL, holders_of
from smartgw.kubernetes.compiler import DesiredApp, Json, rejection
from smartgw.kubernetes.early_guards import with_wanted_guards
from smartgw.kubernetes.model import (
    CONFLICTED,
    DEFAULT_TENANT,
    GUARD_NOT_ENFORCED,
    ObjectCondition,
    Source,
)
from smartgw_hosts.shell import shell

_EMPTY_LABEL: Final = "k8s/empty"
"""Marks a site without routes, which does not reserve its hostname for its tenant."""
_WITH_GUARDS: Final = "+guards"
"""Ends the served digest while the stored routes have guards that not all holders want."""
_CLUSTER_PREFIX: Final = "k8s/uid."
"""Followed by a controller's name. The label's value identifies its Kubernetes cluster."""
_VALID_NAME: Final = re.compile(r"[A-Za-z0-9._-]{0,51}[A-Za-z0-9]")
_NOT_WRITTEN: Final = frozenset(
    (
        "access",
        "app_id",
        "etag",
        "created_at",
        "updated_at",
        "last_visited_at",
        "owner_epoch",
        "moving_to",
        "unpinning",
        "internal",
        "served",
        "state",
        "status",
    )
)
"""The read-only fields of an app, and `state`, which a change keeps unless it is given."""
_MAX_GUARDS_IN_MESSAGE: Final = 5
_MAX_LABEL_LENGTH: Final = 256


class Action(Enum):
    """What to do with an app."""

    NOTHING = auto()
    WRITE = auto()
    """Store the wanted content, whether or not the app exists."""
    RELABEL = auto()
    """Record the wanted digest, and keep the content."""
    RELEASE = auto()
    """Remove this controller's label."""
    DELETE = auto()


@dataclass(frozen=True, slots=True)
class StoredApp:
    """An app as last read or written.

    Attributes:
        fields: the writable fields, including those that an operator has set by hand.
        owns_hostname: False if another app has taken it over, such as by verifying a domain.
    """

    etag: str
    fields: Json
    served: str | None
    holders: Mapping[str, str]
    owns_hostname: bool = True

    @property
    def tenant(self) -> str:
        return self.fields["tenant"] or DEFAULT_TENANT

    def cluster_of(self, holder: str) -> str:
        """Return the UID of a holder's Kubernetes cluster, or "" if it is not recorded."""
        return str(self.fields["labels"].get(_CLUSTER_PREFIX + holder, ""))

    @property
    def has_routes(self) -> bool:
        """Whether a controller has stored routes in this site."""
        return self.served is not None and _EMPTY_LABEL not in self.fields["labels"]


def stored_app(resource: Json, etag: str) -> StoredApp:
    """Parse an app from the API, or the body that it was written with."""
    labels = resource["labels"]
    return StoredApp(
        etag=etag,
        fields={name: value for name, value in resource.items() if name not in _NOT_WRITTEN},
        served=labels.get(SERVED_LABEL),
        holders=holders_of(labels.items()),
        owns_hostname=resource.get("served") != [],
    )


def holder_name(name: str) -> str:
    """Return a controller's name in a form that fits into a label key."""
    if _VALID_NAME.fullmatch(name):
        return name
    readable = re.sub(r"[^A-Za-z0-9._-]", "-", name)[:40]
    return f"{readable}-{sha256(name.encode()).hexdigest()[:8]}"


def unique_holder(name: str, cluster_uid: str, apps: Collection[StoredApp]) -> str:
    """Return the name under which a controller holds apps.

    If another Kubernetes cluster already uses the configured name, the controller would take that
    cluster's apps for its own, and delete them. It then adds a suffix to its name.
    """
    if not cluster_uid:
        return holder_name(name)
    plain = holder_name(name)
    suffixed = holder_name(f"{name}-{cluster_uid[:8]}")
    users = {app.cluster_of(plain) for app in apps if plain in app.holders} - {""}
    # If two clusters have started at the same time, exactly one of them keeps the name.
    is_taken = bool(users) and min(users) != cluster_uid
    return suffixed if is_taken or any(suffixed in app.holders for app in apps) else plain


def decide(wanted: DesiredApp | None, stored: StoredApp | None, holder: str) -> Action:
    """Return the next step from the stored app toward the wanted one."""
    if stored is None:
        return Action.NOTHING if wanted is None else Action.WRITE
    if stored.served is None:
        return Action.NOTHING  # an app that somebody else created is never adopted
    others = [digest for name, digest in stored.holders.items() if name != holder]
    # An app never moves to another tenant, which would inherit its domains and settings.
    if wanted is None or not _same_tenant(wanted, stored):
        if holder not in stored.holders:
            return Action.NOTHING
        return Action.RELEASE if others else Action.DELETE
    if stored.served == wanted.digest:
        if changed_fields(wanted, stored):
            return Action.WRITE
    elif all(digest == wanted.digest for digest in others):
        return Action.WRITE
    elif holder not in stored.holders and wanted.rules is not None:
        # Joining would let a newcomer block the changes of the clusters that were there first.
        return Action.NOTHING
    return Action.NOTHING if stored.holders.get(holder) == wanted.digest else Action.RELABEL


def holds(wanted: DesiredApp, stored: StoredApp | None, holder: str) -> bool:
    """Return whether a controller is a holder of the app that it wants, in whichever version."""
    return (
        stored is not None
        and stored.served is not None
        and holder in stored.holders
        and _same_tenant(wanted, stored)
    )


def changed_fields(wanted: DesiredApp, stored: StoredApp) -> list[str]:
    """Return the managed fields whose stored value is not the wanted one."""
    return [name for name, value in wanted.app.items() if stored.fields.get(name) != value]


def app_body(
    action: Action,
    wanted: DesiredApp | None,
    stored: StoredApp | None,
    holder: str,
    *,
    cluster_uid: str = "",
    guards: Sequence[str] = (),
    adds_guards: bool = False,
) -> Json:
    """Return the app to store. Fields and labels that the controller does not manage are kept.

    Args:
        cluster_uid: see `unique_holder`.
        guards: the wanted guards that remain missing, which the gateways report as a problem.
        adds_guards: whether the same change adds guards to the stored routes.
    """
    body = {} if stored is None else dict(stored.fields)
    labels = dict(body.get("labels", {}))
    labels.pop(GUARDS_PREFIX + holder, None)
    if wanted is None or action is Action.RELEASE:
        del labels[HOLDER_PREFIX + holder]
        labels.pop(_CLUSTER_PREFIX + holder, None)
        return body | {"labels": labels}
    labels[HOLDER_PREFIX + holder] = wanted.digest
    if cluster_uid:
        labels[_CLUSTER_PREFIX + holder] = cluster_uid
    if adds_guards:
        labels[SERVED_LABEL] = labels[SERVED_LABEL].removesuffix(_WITH_GUARDS) + _WITH_GUARDS
    if guards:
        labels[GUARDS_PREFIX + holder] = _summarize(guards)[:_MAX_LABEL_LENGTH]
    if action is Action.WRITE:
        body |= wanted.app
        labels[SERVED_LABEL] = wanted.digest
        for name, digest in holders_of(labels.items()).items():
            if digest == wanted.digest:
                labels.pop(GUARDS_PREFIX + name, None)
        labels.pop(_EMPTY_LABEL, None)
        if wanted.rules is not None and not wanted.sources:
            labels[_EMPTY_LABEL] = "true"
    return body | {"labels": labels}


def _same_tenant(wanted: DesiredApp, stored: StoredApp) -> bool:
    return bool(stored.fields.get("tenant") == wanted.app["tenant"])


# ---- explaining why a site is not served as wanted ----


def conflict_cause(wanted: DesiredApp, stored: StoredApp, holder: str) -> str:
    """Return who prevents an app from being stored as wanted, and how to resolve that."""
    app_id = wanted.app_id
    if stored.served is None:
        return (
            f"the app {app_id} was not created by a controller; remove it with: "
            f"{shell(t'smartgw apps delete {app_id}')}"
        )
    if not _same_tenant(wanted, stored):
        return f"the app {app_id} belongs to another tenant; use the same --tenant in all clusters"
    names = sorted(
        name
        for name, digest in stored.holders.items()
        if name != holder and digest != wanted.digest
    )
    if not names:
        return "the app was changed concurrently; the controller will try again"
    return (
        f"the objects for this hostname differ from those in cluster {', '.join(names)}; apply the "
        "same objects there, or if that cluster is gone, run: "
        f"{shell(t'smartgw controller --release {names[0]}')}"
    )


def outdated_verdicts(
    wanted: DesiredApp,
    stored: StoredApp,
    rules: Json,
    *,
    hostname: str,
    cause: str,
    is_holder: bool,
) -> Iterator[ObjectCondition]:
    """Yield a verdict for each object that is affected because a site serves other content.

    Args:
        rules: the stored rules.
        cause: why the wanted content is not stored, and the fix.
        is_holder: if False, this cluster's pods do not serve the site, which affects all objects.
    """
    if not is_holder or changed_fields(wanted, stored):
        affected = set(wanted.sources.values())
    else:
        changed = _changed_routes(_own_routes(wanted), rules.get("routes", []))
        affected = {wanted.sources[name] for name in changed}
    missing = missing_guards(wanted, rules)
    for source in affected | missing.keys():
        if guards := missing.get(source):
            message = f"{hostname} is served WITHOUT {_summarize(guards)}, because {cause}"
            yield rejection(source, GUARD_NOT_ENFORCED, message)
        else:
            message = f"{hostname} keeps serving its stored configuration, because {cause}"
            yield rejection(source, CONFLICTED, message)


def _summarize(guards: Sequence[str]) -> str:
    omitted = len(guards) - _MAX_GUARDS_IN_MESSAGE
    listed = ", ".join(guards[:_MAX_GUARDS_IN_MESSAGE])
    return f"{listed} and {omitted} more" if omitted > 0 else listed


def _own_routes(wanted: DesiredApp) -> list[Json]:
    """Return the routes that come from objects, in order of precedence."""
    routes = [] if wanted.rules is None else wanted.rules["routes"]
    return [route for route in routes if route["name"] in wanted.sources]


def _changed_routes(routes: Collection[Json], served: Collection[Json]) -> list[str]:
    """Return the names of the routes that are not served as wanted."""
    by_name = {route["name"]: route for route in served}
    # Adding or removing one route shifts the priorities of unchanged ones.
    ignored = {} if len(routes) + 1 == len(served) else {"priority": None}
    return [
        route["name"]
        for route in routes
        if by_name.get(route["name"], {}) | ignored != route | ignored
    ]


def missing_guards(wanted: DesiredApp, rules: Json) -> dict[Source, list[str]]:
    """Describe each object's guards that the stored routes lack for some of its requests."""
    missing: dict[Source, list[str]] = {}
    for guard in with_wanted_guards(rules, wanted.rules or {})[1]:
        if guard.route in wanted.sources:
            missing.setdefault(wanted.sources[guard.route], []).append(guard.description)
    return missing
