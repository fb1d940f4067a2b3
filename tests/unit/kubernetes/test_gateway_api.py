"""Tests for the parts of the Gateway API translation that the scenarios do not cover."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from smartgw.kubernetes.compiler import compile_site, rejection
from smartgw.kubernetes.gateway_api import SUPPORTED_FEATURES
from smartgw.kubernetes.gateways import listener_name
from smartgw.kubernetes.model import (
    CONTROLLER_NAME,
    ApplyOutcome,
    Backend,
    Match,
    ObjectCondition,
    Rule,
    Source,
    TranslationSettings,
)
from smartgw.kubernetes.objects import parse
from smartgw.kubernetes.status import ObjectStatuses
from smartgw.kubernetes.translation import translate
from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
from smartgw_hosts.protocol.ids import ID_PATTERN
from tests.support.kubernetes.ingresses import objects_of
from tests.support.kubernetes.scenarios import Object, base_objects, expand
from tests.support.paths import REPO

NOW = datetime(2027, 1, 31, 12, tzinfo=UTC)
TENANTS = TranslationSettings(tenants={"site": "acme", "jobs": "globex"})


def expanded(short: Object) -> Object:
    return expand(short, controller=CONTROLLER_NAME, endpoint_of=lambda _: {})


BASE = [expanded(short) for short in base_objects()]


class Cluster:
    """The translation of the base objects and some others, which are listed oldest first."""

    def __init__(
        self,
        *objects: Object,
        policy: TranslationSettings = TranslationSettings(),  # noqa: B008
    ) -> None:
        items = [expanded(short) for short in objects]
        for age, item in enumerate(items):
            item["metadata"] |= {
                "creationTimestamp": f"2027-01-01T00:00:{age:02}Z",
                "generation": 1,
            }
        self.observed = {item["metadata"]["name"]: parse(item["kind"], item) for item in items}
        self.policy = policy
        self.translation = translate(objects_of(BASE + items), policy)
        self.sites = {site.hostname: site for site in self.translation.sites}

    def rules(self, hostname: str = "*") -> Sequence[Rule]:
        return self.sites[hostname].rules

    def routes(self, hostname: str = "*") -> list[str]:
        return [rule.source.name for rule in self.rules(hostname)]

    def verdict(self, name: str, kind: str, scope: str | int | None = None) -> ObjectCondition:
        (found,) = (
            entry
            for entry in self.translation.verdicts
            if (entry.source.name, entry.type) == (name, kind)
            and entry.scope == (0 if entry.source.kind.endswith("Route") else scope)
        )
        return found

    def condition(self, name: str, kind: str = "Accepted", scope: str | None = None) -> str:
        verdict = self.verdict(name, kind, scope)
        return f"{verdict.ok}/{verdict.reason}"

    def status(
        self,
        name: str,
        current: Mapping[str, Any] | None = None,
        *,
        outcome: ApplyOutcome | None = None,
        addresses: Sequence[str] = ("192.0.2.1",),
        now: datetime = NOW,
    ) -> Any:
        ports = dict.fromkeys(self.translation.ports, 10_000)
        statuses = ObjectStatuses(
            self.translation,
            outcome or ApplyOutcome(ports=ports),
            addresses=dict.fromkeys(self.translation.listeners, addresses),
            now=now,
        )
        return statuses.of(replace(self.observed[name], status=current or {}))


def gateway(*listeners: Object, **fields: Any) -> Object:
    entries = list(listeners) or [{"name": "web", "from": "All"}]
    return {"kind": "Gateway", "name": "main", "listeners": entries, **fields}


def route(name: str, *rules: Object, **fields: Any) -> Object:
    entries = list(rules) or [{}]
    return {"kind": "HTTPRoute", "name": name, "parents": ["home/main"], "rules": entries, **fields}


def header_filter(**changes: Any) -> Object:
    return {"filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": changes}]}


def reasons(status: Object) -> dict[str, str]:
    return {entry["type"]: f"{entry['status']}/{entry['reason']}" for entry in status["conditions"]}


# ---- precedence and rules ----


def test_hostname_outranks_path_and_age_outranks_name() -> None:
    cluster = Cluster(
        gateway(),
        route("hostless", {"match": {"exact": "/a/b/c"}}),
        route("wide", {"match": {"exact": "/a/b"}}, hostnames=["*.test"]),
        route("narrow", {"match": {"prefix": "/a"}}, hostnames=["*.shop.test"]),
        route("z-older", hostnames=["*.test", "www.shop.test"]),
        route("a-newer", hostnames=["www.shop.test"]),
    )
    assert cluster.routes("www.shop.test") == ["z-older", "a-newer", "narrow", "wide", "hostless"]
    assert cluster.routes("*.shop.test") == ["narrow", "wide", "z-older", "hostless"]


def test_only_the_first_of_equivalent_header_matches_counts() -> None:
    headers = [{"name": "Team", "value": "red"}, {"name": "team", "value": "blue"}]
    cluster = Cluster(gateway(), route("r", {"match": {"headers": headers}}))
    assert cluster.rules()[0].match.headers == (("Team", "red"),)


def test_an_invalid_backend_keeps_its_share() -> None:
    cluster = Cluster(gateway(), route("r", {"to": {"a": 2, "absent": 1, "b:81": 1, "c": 0}}))
    assert cluster.rules()[0].targets == ((Backend("home", "a", 8080), 2), (500, 2))
    assert "Service home/b has no TCP port 81" in cluster.verdict("r", "ResolvedRefs").message


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({"type": "ExternalName", "externalName": "metadata.internal"}, "RefNotPermitted"),
        ({"ports": [{"port": 8080, "protocol": "UDP"}]}, "BackendNotFound"),
    ],
)
def test_a_service_that_agents_cannot_serve_is_unresolved(spec: Object, reason: str) -> None:
    service = {"kind": "Service", "name": "odd", "spec": spec}
    cluster = Cluster(gateway(), service, route("r", {"to": "odd"}))
    assert cluster.condition("r", "ResolvedRefs") == f"False/{reason}"
    assert cluster.rules()[0].targets == ((500, 1),)


@pytest.mark.parametrize(
    ("rule", "named"),
    [
        ({"filters": [{"type": "RequestMirror"}]}, "RequestMirror"),
        ({"filters": [{"type": "ExternalAuth"}]}, "ExternalAuth"),
        ({"filters": [{"type": "RequestRedirect"}]}, "cannot be read"),
        ({"retry": {"attempts": 2}}, "retry"),
        ({"sessionPersistence": {}}, "sessionPersistence"),
        ({"timeouts": {"request": "2h"}}, "timeout"),
        ({"to": [{"name": "a", "port": 8080, "filters": [{"type": "CORS"}]}]}, "backendRef"),
        ({"filters": [{"type": "CORS", "cors": {"allowOrigins": ["https://a.test"]}}]}, "CORS"),
        (header_filter(set=[{"name": "A", "value": "Bearer secret:key"}]), "secret:NAME"),
        (header_filter(remove=["X-*"]), "x-*"),
        (header_filter(remove=["a"], add=[{"name": "A", "value": "1"}]), "more than one action"),
    ],
)
def test_an_unsupported_rule_is_named_and_closed(rule: Object, named: str) -> None:
    invalid = {"match": {"prefix": "/admin"}, "to": "a", **rule}
    cluster = Cluster(gateway(), route("broad", {"to": "a"}), route("r", invalid))
    assert cluster.condition("r") == "False/UnsupportedValue"
    assert named in cluster.verdict("r", "Accepted").message
    first = cluster.rules()[0]
    assert (first.match, first) == (Match("/admin"), first.closed())
    assert cluster.status("main")["listeners"][0]["attachedRoutes"] == 1


@pytest.mark.parametrize(
    ("expression", "prefix"),
    [
        ("/admin/.*", "/admin"),
        ("^/admin/users$", "/admin"),
        ("/api/v[0-9]+/x", "/api"),
        ("/api/(a|b)", "/api"),
        ("/api/admin/?x", "/api"),
        ("/api/admins?", "/api"),
        ("/api/x|/admin", "/"),
        ("/api/[(]|/admin[)]", "/"),
        (r"/api/\(|/admin\)", "/"),
        ("/api/[](]|/admin", "/"),
        ("/api/[[:alpha:](]|/admin", "/"),
        ("(?i)/admin/x", "/"),
    ],
)
def test_an_unsupported_expression_closes_every_path_that_it_matches(
    expression: str, prefix: str
) -> None:
    match = {"path": {"type": "RegularExpression", "value": expression + "(?!x)"}}
    cluster = Cluster(gateway(), route("r", {"match": match, "to": "a"}))
    assert cluster.rules()[0].match == Match(prefix)


@pytest.mark.parametrize(
    ("rule", "first"),
    [
        ({"to": "b"}, "plain"),
        ({"to": "b", "filters": [{"type": "ExtensionRef"}]}, "pattern"),
        ({}, "pattern"),
    ],
)
def test_a_broadened_match_outranks_a_valid_one_only_as_a_guard(rule: Object, first: str) -> None:
    match = {"headers": [{"type": "RegularExpression", "name": "a", "value": "(?!x)"}]}
    pattern = route("pattern", {"match": match, **rule})
    plain = route("plain", {"to": "a"})
    assert Cluster(gateway(), pattern, plain).routes()[0] == first
    assert Cluster(gateway(), plain, pattern).routes()[0] == first


@pytest.mark.parametrize(
    ("timeouts", "seconds"),
    [
        ({"request": "1m30s", "backendRequest": "0s"}, 90),
        ({"request": "10s", "backendRequest": "1500ms"}, 2),
        ({"request": "0s"}, 3_600),
    ],
)
def test_the_shortest_timeout_is_rounded_up(timeouts: Object, seconds: int) -> None:
    cluster = Cluster(gateway(), route("r", {"to": "a", "timeouts": timeouts}))
    assert list(map(json.loads, cluster.rules()[0].plugins)) == [{"timeout": {"seconds": seconds}}]
    assert not compile_site(cluster.sites["*"], cluster.policy).failures


@pytest.mark.parametrize(("expression", "is_named"), [("^/admin", True), ("^/admin.*", False)])
def test_an_expression_that_misses_its_requests_is_named(expression: str, is_named: bool) -> None:
    match = {"path": {"type": "RegularExpression", "value": expression}}
    cluster = Cluster(gateway(), route("r", {"match": match, "to": "a"}))
    assert cluster.rules()[0].match.regex == expression
    assert not compile_site(cluster.sites["*"], cluster.policy).failures
    conditions = {each["type"]: each for each in cluster.status("r")["parents"][0]["conditions"]}
    assert conditions.keys() == {"Accepted", "ResolvedRefs"}
    assert conditions["Accepted"]["status"] == "True"
    assert ("write ^/admin.*" in conditions["Accepted"]["message"]) == is_named
    assert any(each.type == "Warning" for each in cluster.translation.verdicts) == is_named


def test_the_older_kind_of_route_keeps_a_hostname() -> None:
    cluster = Cluster(
        gateway(),
        route("calls", kind="GRPCRoute", hostnames=["api.shop.test"]),
        route("overlapping", hostnames=["*.shop.test"]),
        route("separate", hostnames=["www.shop.test"]),
    )
    assert cluster.condition("overlapping") == "False/HostnameConflict"
    assert {name: cluster.routes(name) for name in cluster.sites} == {
        "api.shop.test": ["calls"],
        "www.shop.test": ["separate"],
    }


# ---- Gateways and listeners ----


def test_listener_names_are_valid_and_distinct() -> None:
    names = {
        listener_name(Source("Gateway", namespace, "a." * 120 + suffix), port)
        for namespace in ("home", "site")
        for suffix in "xy"
        for port in (80, 65_535)
    }
    assert len(names) == 8
    assert all(re.fullmatch(ID_PATTERN, name) for name in names)


def test_no_conflicting_listener_wins() -> None:
    cluster = Cluster(
        gateway(
            {"name": "plain", "port": 443},
            {"name": "tls", "secret": "tls"},
            {"name": "web"},
        )
    )
    for name in ("plain", "tls"):
        assert cluster.condition("main", "Conflicted", name) == "True/ProtocolConflict"
        assert cluster.condition("main", "Programmed", name) == "False/Invalid"
    assert cluster.condition("main") == "True/ListenersNotValid"
    assert [port.port for port in cluster.translation.ports] == [80]
    assert cluster.translation.certificates == ()


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"addresses": [{"value": "192.0.2.1"}]}, "UnsupportedAddress"),
        ({"infrastructure": {"annotations": {"internal": "true"}}}, "Invalid"),
        ({"infrastructure": {"labels": {"pool": "lan"}}}, "Invalid"),
        ({"annotations": {"networking.gke.io/load-balancer-type": "Internal"}}, "Invalid"),
        ({"tls": {"backend": {"clientCertificateRef": {"name": "tls"}}}}, "Invalid"),
        ({"tls": {"frontend": {"default": {"validation": {"mode": "x"}}}}}, "ListenersNotValid"),
        ({"spec": {"listeners": [{"name": "incomplete"}]}}, "Invalid"),
    ],
)
def test_a_gateway_with_an_unsupported_field_serves_nothing(fields: Object, reason: str) -> None:
    cluster = Cluster(gateway({"name": "tls", "secret": "tls"}, **fields), route("r"))
    assert reasons(cluster.status("main"))["Accepted"] == f"False/{reason}"
    translation = cluster.translation
    assert (translation.sites, translation.ports, translation.certificates) == ((), (), ())


def test_a_gateway_passes_on_what_the_operator_allows() -> None:
    policy = TranslationSettings(
        gateway_annotations=("lb.test/*",), gateway_labels=("*",), gateway_addresses=("10.0.0.0/8",)
    )
    allowed = {"annotations": {"lb.test/internal": "true"}, "labels": {"pool": "lan"}}
    item = gateway(infrastructure=allowed, addresses=[{"value": "10.0.0.8"}])
    cluster = Cluster(item, policy=policy)
    (options,) = cluster.translation.services.values()
    assert options.model_dump(exclude_defaults=True) == {**allowed, "load_balancer_ip": "10.0.0.8"}
    assert reasons(cluster.status("main"))["Programmed"] == "False/AddressNotUsable"
    assigned = cluster.status("main", addresses=["10.0.0.8"])
    assert reasons(assigned)["Programmed"] == "True/Programmed"
    for fix, item in {
        "controller.gatewayAnnotations": gateway(infrastructure={"annotations": {"other": "1"}}),
        "controller.gatewayAddresses": gateway(addresses=[{"value": "192.0.2.1"}]),
        "remove smartgw.app": gateway(infrastructure={"labels": {"smartgw.app": "bank"}}),
    }.items():
        assert fix in Cluster(item, policy=policy).verdict("main", "Accepted").message


def test_a_listener_without_its_secret_keeps_its_hostname_from_a_broader_one() -> None:
    cluster = Cluster(
        gateway(
            {"name": "any", "secret": "tls"},
            {"name": "admin", "secret": "absent", "hostname": "admin.test"},
        ),
        route("r"),
    )
    assert (cluster.routes("*"), cluster.routes("admin.test")) == (["r"], [])
    for name in ("any", "admin"):
        assert cluster.verdict("main", "OverlappingTLSConfig", name).ok


def test_further_certificates_serve_the_names_that_they_list() -> None:
    references = [{"name": "shop"}, {"name": "blog"}]
    listener = {"name": "any", "secret": "tls", "tls": {"certificateRefs": references}}
    cluster = Cluster(
        {"kind": "Secret", "name": "shop", "certificate": ["shop.test"]},
        {"kind": "Secret", "name": "blog", "certificate": ["blog.test", "shop.test", "own.test"]},
        gateway(listener, {"name": "own", "secret": "tls", "hostname": "own.test"}),
    )
    hostnames = [entry.hostnames for entry in cluster.translation.certificates]
    assert hostnames == [("*", "shop.test"), ("blog.test",), ("own.test",)]


@pytest.mark.parametrize(
    ("operator", "values", "allowed"),
    [
        ("In", ["backend"], "site"),
        ("NotIn", ["backend"], "home"),
        ("Exists", [], "site"),
        ("DoesNotExist", [], "home"),
    ],
)
def test_match_expressions_select_namespaces(operator: str, values: Any, allowed: str) -> None:
    selector = {"matchExpressions": [{"key": "tier", "operator": operator, "values": values}]}
    namespaces = {"from": "Selector", "selector": selector}
    listener = {"name": "web", "allowedRoutes": {"namespaces": namespaces}}
    cluster = Cluster(gateway(listener), route("home"), route("site", namespace="site"))
    assert cluster.routes() == [allowed]


# ---- tenants ----


def test_a_hostname_stays_with_its_tenant_on_every_gateway() -> None:
    objects = (
        gateway(),
        gateway(name="own", namespace="jobs"),
        route("acme", namespace="site", hostnames=["shop.test"]),
        route("globex", namespace="jobs", hostnames=["shop.test"], parents=["own"]),
    )
    cluster = Cluster(*objects, policy=TENANTS)
    assert [site.tenant for site in cluster.translation.sites] == ["acme"]
    assert cluster.condition("globex") == "False/HostnameNotPermitted"
    stored = Cluster(*objects, policy=replace(TENANTS, site_tenants={"shop.test": "globex"}))
    assert [site.tenant for site in stored.translation.sites] == ["globex"]


@pytest.mark.parametrize("ingress_is_older", [True, False])
def test_the_older_of_an_ingress_and_a_route_gets_a_hostname(ingress_is_older: bool) -> None:
    backend = {"service": {"name": "first", "port": {"number": 8080}}}
    http = {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}
    spec = {"rules": [{"host": "shop.test", "http": http}]}
    objects = [
        {"kind": "Ingress", "name": "globex", "namespace": "jobs", "spec": spec},
        route("acme", namespace="site", hostnames=["shop.test"]),
    ]
    cluster = Cluster(gateway(), *objects[:: 1 if ingress_is_older else -1], policy=TENANTS)
    tenants = [site.tenant for site in cluster.translation.sites]
    assert tenants == ["globex" if ingress_is_older else "acme"]


def test_a_wildcard_needs_the_tenant_of_the_gateway_or_a_reservation() -> None:
    cluster = Cluster(
        gateway(),
        route("platform"),
        route("hostless", namespace="site"),
        route("greedy", namespace="site", hostnames=["*.test"]),
        route("reserved", namespace="site", hostnames=["*.acme.test"]),
        route("intruder", hostnames=["www.acme.test", "www.test"]),
        policy=replace(TENANTS, namespaces=Namespaces(["site=*.acme.test"])),
    )
    assert {name: cluster.routes(name) for name in cluster.sites} == {
        "*": ["platform"],
        "*.acme.test": ["reserved"],
        "www.test": ["intruder", "platform"],
    }
    assert cluster.condition("hostless") == "False/HostnameNotPermitted"
    assert "www.acme.test is reserved" in cluster.verdict("intruder", "Accepted").message


def test_a_grpc_route_does_not_displace_the_http_route_of_another_tenant() -> None:
    calls = route("calls", kind="GRPCRoute", namespace="site", hostnames=["api.test"])
    cluster = Cluster(gateway(), calls, route("platform"), policy=TENANTS)
    assert (cluster.routes("api.test"), cluster.routes("*")) == (["calls"], ["platform"])


def test_a_grant_does_not_cross_tenants() -> None:
    grant = {"kind": "ReferenceGrant", "name": "g", "from": "HTTPRoute/home", "to": "Service"}
    objects = (gateway(), {**grant, "namespace": "site"}, route("r", {"to": "site/front"}))
    assert Cluster(*objects).verdict("r", "ResolvedRefs").ok
    cluster = Cluster(*objects, policy=TENANTS)
    assert cluster.condition("r", "ResolvedRefs") == "False/RefNotPermitted"


# ---- status ----


@pytest.mark.parametrize("name", ["ours", "main", "r"])
def test_a_current_status_is_not_written_again(name: str) -> None:
    cluster = Cluster({"kind": "GatewayClass", "name": "ours"}, gateway(), route("r"))
    assert cluster.status(name, cluster.status(name), now=NOW + timedelta(hours=1)) is None


def test_only_a_change_of_status_moves_the_transition_time() -> None:
    cluster = Cluster(gateway())
    waiting = cluster.status("main", addresses=())
    assert reasons(waiting)["Programmed"] == "False/AddressNotAssigned"
    foreign = {"type": "example.test/Audited", "status": "True", "lastTransitionTime": "earlier"}
    waiting["conditions"].insert(0, foreign)
    ready = cluster.status("main", waiting, addresses=["lb.test"], now=NOW + timedelta(hours=1))
    assert [entry["lastTransitionTime"] for entry in ready["conditions"][:3]] == [
        "earlier",
        "2027-01-31T12:00:00Z",
        "2027-01-31T13:00:00Z",
    ]
    assert ready["addresses"] == [{"type": "Hostname", "value": "lb.test"}]


def test_an_exhausted_pool_is_reported() -> None:
    status = Cluster(gateway()).status("main", outcome=ApplyOutcome())
    assert reasons(status)["Programmed"] == "False/NoResources"
    assert reasons(status["listeners"][0])["Programmed"] == "False/Pending"


def test_a_route_that_cannot_be_applied_is_not_accepted_or_counted() -> None:
    cluster = Cluster(gateway(), route("r"))
    source = cluster.observed["r"].manifest.source
    outcome = ApplyOutcome(failures={source: rejection(source, "Conflicted", "west differs")})
    (parent,) = cluster.status("r", outcome=outcome)["parents"]
    assert reasons(parent)["Accepted"] == "False/Conflicted"
    assert cluster.status("main", outcome=outcome)["listeners"][0]["attachedRoutes"] == 0


def test_only_our_own_entries_of_a_route_change() -> None:
    cluster = Cluster(gateway(), route("r", parents=["theirs", "main"]), route("x", parents=["y"]))
    (ours,) = cluster.status("r")["parents"]
    theirs = {"parentRef": {"name": "theirs"}, "controllerName": "example.test/other"}
    stale = {**ours, "parentRef": {"name": "deleted"}}
    assert cluster.status("r", {"parents": [ours, theirs]}) is None
    assert cluster.status("r", {"parents": [stale, theirs]}) == {"parents": [theirs, ours]}
    assert cluster.status("x", {"parents": [stale]}) == {"parents": []}
    assert cluster.status("x") is None


def test_objects_of_another_class_are_left_alone() -> None:
    theirs = {"kind": "GatewayClass", "name": "theirs", "controllerName": "example.test/other"}
    cluster = Cluster(theirs, gateway(gatewayClassName="theirs"), route("r"))
    assert [cluster.status(name) for name in cluster.observed] == [None, None, None]
    assert cluster.sites == {}


def test_the_guide_lists_every_supported_feature() -> None:
    guide = (REPO / "docs/reference/kubernetes.md").read_text()
    assert [name for name in SUPPORTED_FEATURES if f"`{name}`" not in guide] == []
    assert list(SUPPORTED_FEATURES) == sorted(SUPPORTED_FEATURES)


def test_a_hostname_rewrite_does_not_affect_other_rules_for_the_service() -> None:
    rewrite = {"type": "URLRewrite", "urlRewrite": {"hostname": "x.test"}}
    rule = {"match": {"prefix": "/x"}, "to": "a", "filters": [rewrite]}
    cluster = Cluster(gateway(), route("hosts", rule, {"to": "a"}))
    rewritten, plain = (rule.targets[0][0] for rule in cluster.rules())
    assert isinstance(rewritten, Backend)
    assert rewritten.host_header == "x.test"
    assert rewritten.variant
    assert plain == Backend("home", "a", 8080)
    assert not compile_site(cluster.sites["*"], cluster.policy).failures
