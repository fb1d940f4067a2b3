"""The record of a registered app (contract 3.3)."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from operator import lt
from typing import Any, Final

from smartgw.base.hostnames import (
    are_hostnames,
    canonical_hostname,
    canonical_label,
    canonical_origin,
    is_hostname,
    is_label,
    is_origin,
)
from smartgw.base.reserved_names import default_label
from smartgw.base.rights import DEFAULT_TENANT
from smartgw.features.hosts.records import read_texts
from smartgw.routing.access_policy import LLM_GAP, LLM_HEAD, OPEN, AppTerms, read_terms, write_terms
from smartgw.routing.policy import (
    DEFAULT_POLICY,
    AppPolicy,
    AppState,
    Sticky,
    read_sticky,
    write_sticky,
)
from smartgw.state.kinds import MAX_BYTES, MAX_VALUES
from smartgw_hosts.protocol.ids import check_app_id, check_id
from smartgw_hosts.protocol.strict_json import check_members, parse_object

APPS: Final = "apps"
WITH_TERMS: Final = 2
"""That of an app with terms. Gateways that know only the first version must not serve it."""
MAX_HOSTNAMES: Final = 1_000
MAX_ORIGINS: Final = 100
MAX_LABELS: Final = 64
LIMITS: Final = range(1, 1_000_001)
"""Requests of one caller in 60 s that an app may allow."""
DEADLINES: Final = range(1, 3_601)
"""Seconds that an app may take to answer, and between two parts of an answer."""
_LABEL_KEY = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._/-]{0,61}[A-Za-z0-9])?\Z")
_LABEL_VALUE_CHARACTERS = 256
_APP_MEMBERS = frozenset(
    ("v", "app_id", "label", "hostnames", "state", "origins", "own_cors", "limit", "labels")
)
_DEADLINES = frozenset(("head", "gap"))


@dataclass(frozen=True, slots=True)
class App:
    """A registered app. `register` creates it from the values of a request.

    Attributes:
        label: label below every base domain. None: the app id, if that is a lower-case DNS label
            (contract 3.3).
        hostnames: other hostnames, as sorted A-labels in lower case.
        origins: sorted origins that may read its responses (contract 3.9).
        own_cors: the app answers preflights itself.
        limit: requests of one caller in 60 s, None for the gateway's default (contract 6.1).
        labels: the platform's own keys and values, sorted by key. They have no effect.
        head, gap: deadlines in seconds, None for the gateway's defaults (contract 5.1, 3.11).
        sticky: settings of sticky sessions, None without them (contract 3.7).
        plain_http: plain HTTP is not redirected to HTTPS (contract 9.4).
        tenant: the app's tenant, or None. Domains can move between apps of one tenant.
        terms: who may call the app, and what that costs. None: anyone may, without a budget.
    """

    app_id: str
    label: str | None = None
    hostnames: tuple[str, ...] = ()
    state: AppState = AppState.ACTIVE
    origins: tuple[str, ...] = ()
    own_cors: bool = False
    limit: int | None = None
    labels: tuple[tuple[str, str], ...] = ()
    head: int | None = None
    gap: int | None = None
    sticky: Sticky | None = None
    plain_http: bool = False
    tenant: str | None = None
    terms: AppTerms | None = None

    @property
    def belongs_to(self) -> str:
        """Its tenant, which is `default` if it names none (contract 16.16)."""
        return self.tenant or DEFAULT_TENANT

    @property
    def follows_catalogs(self) -> bool:
        """Whether deploying the app closes it. A catalog has keys and budgets of its own."""
        return self.terms is None or not (self.terms.public or self.terms.catalogue)

    def as_internal(self) -> "App":
        """Return the same app with the exposure `internal`."""
        return replace(self, terms=replace(self.terms or OPEN, internal=True, public=False))

    @property
    def served_label(self) -> str | None:
        """The label that it claims, its own or the default, or None."""
        return self.label if self.label is not None else default_label(self.app_id)

    @property
    def claims(self) -> tuple[str, ...]:
        """The unique names of the app: its label, which has no dot, and its hostnames."""
        label = self.served_label
        return self.hostnames if label is None else (label, *self.hostnames)

    @property
    def policy(self) -> AppPolicy:
        """The routing policy of the app."""
        decided = self.origins or self.own_cors or self.limit or self.head or self.gap
        more = self.sticky is not None or self.plain_http or self.terms is not None
        if self.state is AppState.ACTIVE and not decided and not more:
            return DEFAULT_POLICY
        origins = frozenset(origin.encode() for origin in self.origins)
        head, gap = self.head, self.gap
        if self.terms is not None and self.terms.llm is not None:
            head, gap = head or LLM_HEAD, gap or LLM_GAP
        return AppPolicy(
            self.state,
            origins,
            self.own_cors,
            self.limit,
            head,
            gap,
            self.sticky,
            self.plain_http,
            rules=None,
            terms=self.terms,
        )


def register(
    *,
    app_id: str,
    label: str | None = None,
    hostnames: Iterable[str] = (),
    state: str = AppState.ACTIVE,
    origins: Iterable[str] = (),
    own_cors: bool = False,
    limit: int | None = None,
    labels: Mapping[str, str] | None = None,
    head: int | None = None,
    gap: int | None = None,
    sticky: object = None,
    plain_http: bool = False,
    tenant: str | None = None,
    terms: AppTerms | None = None,
) -> App:
    """Return an app in canonical form. `sticky` is its JSON value.

    Raises ValueError; the API has checked each value before.
    """
    return App(
        app_id,
        label=None if label is None else canonical_label(label),
        hostnames=tuple(sorted(set(map(canonical_hostname, hostnames)))),
        state=AppState(state),
        origins=tuple(sorted(set(map(canonical_origin, origins)))),
        own_cors=own_cors,
        limit=limit,
        labels=tuple(sorted((labels or {}).items())),
        head=head,
        gap=gap,
        sticky=read_sticky(sticky),
        plain_http=plain_http,
        tenant=tenant,
        terms=terms,
    )


def check_label_key(name: str) -> None:
    """Raise ValueError for an invalid key of a label."""
    if not _LABEL_KEY.match(name):
        raise ValueError("a label's key must be 1 to 63 letters, digits and . _ / - within")


def check_label_value(value: object) -> None:
    """Raise ValueError for an invalid value of a label."""
    if not isinstance(value, str) or len(value) > _LABEL_VALUE_CHARACTERS:
        raise ValueError(f"a label's value must be text of {_LABEL_VALUE_CHARACTERS} at most")
    if not value.isprintable():
        raise ValueError("a label's value must be printable")


def app_key(app_id: str) -> str:
    """Return the key of an app: its id in hex, because NATS subjects allow few characters.

    Keys sort like the bytes of the ids.
    """
    return f"{APPS}.{app_id.encode().hex()}"


def app_of_key(key: str) -> str | None:
    """Return the app of a key from `app_key`, or None for any other key."""
    kind, _, name = key.partition(".")
    try:
        return check_app_id(bytes.fromhex(name).decode()) if kind == APPS else None
    except ValueError:
        return None


def names_in(app_id: str, value: bytes) -> tuple[str | None, tuple[str, ...]]:
    """Return the label and the hostnames in a record that `decode` refuses, as far as they are
    there.
    """
    try:
        members = parse_object(value[:MAX_BYTES], MAX_VALUES)
    except ValueError:
        members = {}
    label, hostnames = members.get("label"), members.get("hostnames")
    named = hostnames if isinstance(hostnames, list) else []
    return (
        label if isinstance(label, str) and is_label(label) else default_label(app_id),
        tuple(name for name in named if isinstance(name, str) and is_hostname(name)),
    )


def deployments_in(value: bytes) -> frozenset[str]:
    """Return the deployed apps that can be recognized in a catalog that `decode` rejects."""
    try:
        record: Any = parse_object(value[:MAX_BYTES], MAX_VALUES)
        models = record["catalogue"]["models"].values()
        return frozenset(check_app_id(one["app"]) for some in models for one in some)
    except (AttributeError, KeyError, TypeError, ValueError):
        return frozenset()


def read_app(members: Mapping[str, object]) -> App:
    """Parse a stored app. Raises ValueError."""
    deadlines = members.get("deadlines", dict.fromkeys(_DEADLINES))
    sticky, plain_http = members.get("sticky"), members.get("plain_http", False)
    tenant, terms = members.get("tenant"), write_terms(None)
    check_members(
        {
            **{"deadlines": deadlines, "sticky": sticky, "plain_http": plain_http},
            **{"tenant": tenant, **terms, **members},
        },
        _APP_MEMBERS | {"deadlines", "sticky", "plain_http", "tenant", *terms},
    )
    if not isinstance(deadlines, dict):
        raise ValueError("deadlines: must be an object")
    check_members(deadlines, _DEADLINES)
    for seconds in deadlines.values():
        if seconds is not None and (type(seconds) is not int or seconds not in DEADLINES):
            raise ValueError("deadlines: must be 1 to 3600 seconds, or null")
    label, limit, own_cors = members["label"], members["limit"], members["own_cors"]
    state = AppState(str(members["state"]))
    if state is AppState.UNREADABLE:
        raise ValueError("state: must be active, suspended or retired")
    if label is not None and not (isinstance(label, str) and is_label(label)):
        raise ValueError("label: must be a DNS label in lower case, or null")
    if type(own_cors) is not bool:
        raise ValueError("own_cors: must be true or false")
    if type(plain_http) is not bool:
        raise ValueError("plain_http: must be true or false")
    if limit is not None and (type(limit) is not int or limit not in LIMITS):
        raise ValueError("limit: must be 1 to 1000000, or null")
    hostnames = read_texts(members, "hostnames", MAX_HOSTNAMES)
    if not are_hostnames(hostnames) or not _ascending(hostnames):
        raise ValueError("hostnames: must be A-labels in lower case, sorted")
    origins = read_texts(members, "origins", MAX_ORIGINS)
    if not all(map(is_origin, origins)) or not _ascending(origins):
        raise ValueError("origins: must be serialised origins, sorted")
    return App(
        app_id=check_app_id(members["app_id"]),
        label=label,
        hostnames=hostnames,
        state=state,
        origins=origins,
        own_cors=own_cors,
        limit=limit,
        labels=_labels(members["labels"]),
        head=deadlines["head"],
        gap=deadlines["gap"],
        sticky=_sticky(sticky),
        plain_http=plain_http,
        tenant=None if tenant is None else check_id("tenant", tenant),
        terms=read_terms(members),
    )


def _sticky(value: object) -> Sticky | None:
    try:
        return read_sticky(value)
    except ValueError as error:
        raise ValueError(f"sticky: {error}") from None


def _ascending(values: tuple[str, ...]) -> bool:
    return all(map(lt, values, values[1:]))


def _labels(labels: object) -> tuple[tuple[str, str], ...]:
    if not isinstance(labels, dict) or len(labels) > MAX_LABELS:
        raise ValueError(f"labels: must be an object with at most {MAX_LABELS} members")
    for name, value in labels.items():
        check_label_key(name)
        check_label_value(value)
    return tuple(sorted(labels.items()))


def app_members(record: App) -> dict[str, Any]:
    """Return the stored fields of an app."""
    members: dict[str, Any] = {
        "app_id": record.app_id,
        "label": record.label,
        "hostnames": record.hostnames,
        "state": record.state.value,
        "origins": record.origins,
        "own_cors": record.own_cors,
        "limit": record.limit,
        "labels": dict(record.labels),
    }
    if record.head or record.gap:
        members["deadlines"] = {"head": record.head, "gap": record.gap}
    if record.sticky is not None:
        members["sticky"] = write_sticky(record.sticky)
    if record.plain_http:
        members["plain_http"] = True
    if record.tenant is not None:
        members["tenant"] = record.tenant
    if record.terms is not None:
        members |= write_terms(record.terms)
        if members["exposure"] == "auto":
            del members["exposure"]  # earlier versions cannot read this value
    return members
