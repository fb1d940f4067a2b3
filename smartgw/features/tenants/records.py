"""The records of tenants and secrets (contract 16.16, 16.17)."""

import re
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from ipaddress import ip_network
from operator import attrgetter
from typing import Any, Final

from smartgw.base.secrets import SECRETS, Secret, check_secret_name
from smartgw.features.apps.queries import ROUTING, TENANT_POLICIES, TenantPolicy, apps_using
from smartgw.features.apps.records import App
from smartgw.features.tenants.quotas import MAX_QUOTA, QUOTAS, Quota
from smartgw.state.desired import Desired, Draft, Entry, record_of
from smartgw.state.kinds import Kind
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.protocol.strict_json import check_members

TENANTS: Final = "tenants"
MAX_TENANTS: Final = 100
"""Of one gateway apart."""
MAX_NETWORKS: Final = 64
BOUNDS: Final = range(1_000_001)


@dataclass(frozen=True, slots=True)
class Tenant:
    """What a tenant may have. A tenant without a record has the defaults.

    Attributes:
        apps: the number of its apps, or None for the default quota.
        routes: the number of routes of each app.
        plugins: the sorted names of the plugins that its rules may use.
        hostnames: the number of hostnames that each app has without a proof.
        networks: the networks that its URLs may reach in addition to public addresses.
        quotas: the limits that replace the defaults of other quotas, sorted by name.
        suspended: none of its apps is served, and its tokens cannot write.
    """

    tenant: str
    apps: int | None = None
    routes: int | None = None
    plugins: tuple[str, ...] | None = None
    hostnames: int | None = None
    networks: tuple[str, ...] = ()
    quotas: tuple[tuple[Quota, int], ...] = ()
    suspended: bool = False

    @property
    def key(self) -> str:
        return tenant_key(self.tenant)

    def override(self, quota: Quota) -> int | None:
        """Return the limit that the operator has set for a quota, or None."""
        return self.apps if quota is Quota.APPS else dict(self.quotas).get(quota)

    def limit(self, quota: Quota) -> int:
        """Return the limit of a quota."""
        override = self.override(quota)
        return QUOTAS[quota].default if override is None else override


def tenant_key(tenant: str) -> str:
    """Return the key of a tenant's record."""
    return f"{TENANTS}.{tenant}"


def read_tenant(members: Mapping[str, Any]) -> Tenant:
    """Parse the stored members of a tenant. Raises ValueError."""
    members = {"networks": [], "quotas": {}, "suspended": False, **members}
    check_fields(members, Tenant)
    if not isinstance(members["suspended"], bool):
        raise ValueError("suspended: must be true or false")
    apps, routes, hostnames = (
        None if members[name] is None else read_number(members, name, BOUNDS)
        for name in ("apps", "routes", "hostnames")
    )
    plugins = None if members["plugins"] is None else read_ids(members, "plugins")
    return Tenant(
        tenant=check_id("tenant", members["tenant"]),
        apps=apps,
        routes=routes,
        plugins=plugins,
        hostnames=hostnames,
        networks=read_networks(members["networks"]),
        quotas=read_quotas(members["quotas"]),
        suspended=members["suspended"],
    )


def read_networks(value: object) -> tuple[str, ...]:
    """Return a list of networks in canonical CIDR notation, sorted. Raises ValueError."""
    if not isinstance(value, list) or len(value) > MAX_NETWORKS:
        raise ValueError(f"networks: must be a list of at most {MAX_NETWORKS}")
    return tuple(sorted({check_network(one) for one in value}))


def check_network(text: object) -> str:
    """Return a network in canonical CIDR notation. Raises ValueError."""
    if isinstance(text, str) and "%" not in text:
        with suppress(ValueError):
            return str(ip_network(text))
    raise ValueError("must be a network without host bits, such as 10.20.0.0/16")


def read_quotas(limits: object) -> tuple[tuple[Quota, int], ...]:
    """Parse the `quotas` of a tenant. Raises ValueError."""
    if not isinstance(limits, dict):
        raise ValueError("quotas: must be an object")
    for name in limits:
        check_quota_name(name)
    allowed = range(MAX_QUOTA + 1)
    return tuple((Quota(name), read_number(limits, name, allowed)) for name in sorted(limits))


def check_quota_name(name: str) -> None:
    """Raise ValueError unless `quotas` can have this name. Apps have a field of their own."""
    names = [quota for quota in Quota if quota is not Quota.APPS]
    if name not in names:
        raise ValueError(f"a quota must be one of {', '.join(names)}")


def tenant_members(tenant: Tenant) -> dict[str, Any]:
    """Return the stored fields of a tenant. Empty ones that older gateways lack are omitted."""
    members = asdict(tenant)
    if not tenant.networks:
        del members["networks"]
    if not tenant.suspended:
        del members["suspended"]
    if quotas := members.pop("quotas"):
        members["quotas"] = dict(quotas)
    return members


def read_secret(members: Mapping[str, Any]) -> Secret:
    """Parse the stored members of a secret. Raises ValueError."""
    check_fields(members, Secret)
    tenant = None if members["tenant"] is None else check_id("tenant", members["tenant"])
    return Secret(
        tenant, check_secret_name(members["name"]), read_text(members, "sealed", r"[\w-]+")
    )


def check_fields(members: Mapping[str, Any], kind: type[Any]) -> None:
    """Raise ValueError unless a record has exactly the fields of a dataclass."""
    check_members(members, frozenset(("v", *(field.name for field in fields(kind)))))


def read_number(members: Mapping[str, Any], name: str, allowed: range) -> int:
    """Return an integer field. Raises ValueError."""
    number = members[name]
    if type(number) is not int or number not in allowed:
        raise ValueError(f"{name}: must be 0 to {allowed[-1]}")
    return number


def read_text(members: Mapping[str, Any], name: str, pattern: str) -> str:
    """Return a string field that matches a pattern. Raises ValueError."""
    text = members[name]
    if not isinstance(text, str) or not re.fullmatch(pattern, text, re.ASCII):
        raise ValueError(f"{name}: must be {pattern}")
    return text


def read_ids(members: Mapping[str, Any], name: str) -> tuple[str, ...]:
    """Return a field that lists IDs. Raises ValueError."""
    ids = members[name]
    if not isinstance(ids, list) or len(ids) > MAX_TENANTS:
        raise ValueError(f"{name}: must be a list of at most {MAX_TENANTS}")
    return tuple(check_id(name, one) for one in ids)


def _index_tenant(draft: Draft, key: str, _old: Entry | None, new: Entry | None) -> None:
    name, tenant = key.partition(".")[2], record_of(new)
    policy = None
    if isinstance(tenant, Tenant) and (tenant.suspended or tenant.networks):
        policy = TenantPolicy(tenant.suspended, tenant.networks)
    policies = draft.index(TENANT_POLICIES)
    if policy != policies.get(name):
        draft.mark_later(ROUTING, _apps_of, name)
        if policy is None:
            policies.drop(name)
        else:
            policies.put(name, policy)


def _apps_of(desired: Desired, tenants: Set[str]) -> Iterator[str]:
    # O(n), but only the operator can suspend a tenant or change its networks.
    return (app.app_id for app in desired.all_of(App) if app.belongs_to in tenants)


KINDS: Final = (
    Kind(
        prefix=TENANTS,
        model=Tenant,
        key=attrgetter("key"),
        read=read_tenant,
        write=tenant_members,
        describe="tenant {}".format,
        tenants=lambda tenant: (tenant.tenant,),
        index=_index_tenant,
    ),
    Kind(
        prefix=SECRETS,
        model=Secret,
        key=attrgetter("key"),
        read=read_secret,
        write=asdict,
        describe="secret {}".format,
        tenants=lambda secret: () if secret.tenant is None else (secret.tenant,),
        listed=lambda _: True,
        index=lambda draft, key, _old, _new: draft.mark_later(ROUTING, apps_using, key),
        history="none",
    ),
)
