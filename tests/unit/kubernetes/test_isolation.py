"""Objects in one namespace never change an isolated namespace's rules or status."""

from dataclasses import replace
from functools import cache

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.kubernetes import limits
from smartgw.kubernetes.compiler import compile_site
from smartgw.kubernetes.ingress import missing_secrets
from smartgw.kubernetes.model import CONTROLLER_NAME, IngressClass, TranslationSettings
from smartgw.kubernetes.translation import translate
from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
from tests.support.kubernetes.ingresses import (
    CLASS_NAME,
    Object,
    backend,
    ingress,
    objects_of,
    service,
    tls_secret,
)

OWN = ("pay.corp.test", "pay.apps.test")
"""The hostnames of the namespace `hr`."""
LOGINS = ("http://login.hr.svc/a", "https://sso.test/a", "https://$host/a")
HOSTILE = ("login.hr.svc", "sso.test", *OWN, "pay.alias.test", "*.corp.test", "*.test", None)
POLICY = TranslationSettings(
    classes={CLASS_NAME: IngressClass(address="shared")}, base_domains=("apps.test", "alias.test")
)
RESERVED = replace(POLICY, namespaces=Namespaces(["hr=pay.corp.test,pay.apps.test"]))
POLICIES = (
    RESERVED,
    replace(RESERVED, tenants={"rival": "guest"}),
    replace(RESERVED, tenants={"hr": "acme"}),
    replace(POLICY, namespaces=Namespaces(["hr=pay,*.corp.test"])),
    replace(POLICY, tenants={"hr": "acme"}, site_tenants=dict.fromkeys(OWN, "acme")),
)
ANNOTATIONS = (
    {},
    *({"auth-url": url} for url in LOGINS),
    {"canary": "true", "canary-weight": "50"},
    {"app-root": "/a", "proxy-read-timeout": "9", "affinity": "cookie"},
    {"enable-cors": "true", "cors-allow-origin": "https://a.test", "ssl-redirect": "false"},
    {"server-snippet": "unsupported"},
)
certificate = cache(tls_secret)


def manifest(kind: str, namespace: str, name: str, **spec: object) -> Object:
    return {"kind": kind, "metadata": {"namespace": namespace, "name": name}, "spec": spec}


def gateway(namespace: str, allowed: str, **listener: object) -> Object:
    listener = {"name": "web", "port": 80, "protocol": "HTTP", **listener}
    listener["allowedRoutes"] = {"namespaces": {"from": allowed}}
    return manifest("Gateway", namespace, "main", gatewayClassName="ours", listeners=[listener])


COMMON = (
    manifest("GatewayClass", "", "ours", controllerName=CONTROLLER_NAME),
    gateway("shared", "All"),
    service("web", "hr"),
    service("web", "rival"),
)


@st.composite
def objects_in(draw: st.DrawFn, namespace: str, hostnames: tuple[str | None, ...]) -> list[Object]:
    """Draw a namespace's objects, which may be older or newer than those of the other one."""
    items = []
    kinds = st.sampled_from(("Ingress", "Ingress", "HTTPRoute", "GRPCRoute", "Gateway"))
    for number, kind in enumerate(draw(st.lists(kinds, min_size=3, max_size=8))):
        name = f"object-{number}"
        host = draw(st.sampled_from(hostnames))
        target = draw(st.sampled_from((namespace, "hr")))
        items.append(certificate(name, host or "any.test", namespace))
        if kind == "Ingress":
            extras: list[Object] = [
                {},
                {"tls": [{"secretName": name}]},
                {"defaultBackend": backend("web")},
            ]
            paths = {draw(st.sampled_from(("/", "/a", "/a/b"))): "web"}
            annotations = draw(st.sampled_from(ANNOTATIONS))
            spec = draw(st.sampled_from(extras))
            item = ingress(name, paths, annotations, host=host, namespace=namespace, **spec)
        elif kind == "Gateway":
            tls = {"certificateRefs": [{"name": name, "namespace": target}]}
            item = gateway(namespace, "Same", hostname=host, protocol="HTTPS", tls=tls)
        else:
            parent = draw(st.sampled_from(("shared", target)))
            item = manifest(
                kind,
                namespace,
                name,
                parentRefs=[{"name": "main", "namespace": parent}],
                hostnames=[host] if host else [],
                rules=[{"backendRefs": [{"name": "web", "namespace": target, "port": 80}]}],
            )
        item["metadata"]["creationTimestamp"] = draw(st.sampled_from(("2025", "2026")))
        items.append(item)
    return items


def served(namespace: str, items: list[Object], policy: TranslationSettings) -> dict[str, object]:
    """Return all that is served and reported for a namespace."""
    result, excess = limits.within_limits(translate(objects_of([*COMMON, *items]), policy))
    sites = [
        site
        for site in result.sites
        if any(rule.source.namespace == namespace for rule in site.rules)
    ]
    names = {(site.listener, site.hostname) for site in sites}
    return {
        "apps": {app.app_id: app for app in (compile_site(site, policy) for site in sites)},
        "certificates": {
            each
            for each in result.certificates
            if any((each.listener, name) in names for name in each.hostnames)
        },
        "verdicts": {
            each for each in (*result.verdicts, *excess) if each.source.namespace == namespace
        },
        "ports": [port for port in result.ports if port.owner.namespace == namespace],
        "listeners": [each for key, each in result.listeners.items() if key.namespace == namespace],
    }


@pytest.mark.examples(300)
@given(objects_in("hr", OWN), objects_in("rival", HOSTILE), st.sampled_from(POLICIES))
def test_added_objects_never_change_an_isolated_namespace(
    own: list[Object], added: list[Object], policy: TranslationSettings
) -> None:
    assert served("hr", own + added, policy) == served("hr", own, policy)


def rejections(policy: TranslationSettings, *items: Object) -> str:
    verdicts = translate(objects_of([*COMMON, *items]), policy).verdicts
    return " ".join(each.message for each in verdicts if each.type == "Accepted" and not each.ok)


@pytest.mark.parametrize("host", ["shop.apps.test", "web--hr.apps.test", "pay.alias.test"])
def test_subdomains_are_reserved_with_their_apps(host: str) -> None:
    policy = replace(POLICY, namespaces=Namespaces(["hr=shop,pay.apps.test"]))
    assert not rejections(policy, ingress("a", {"/": "web"}, host=host, namespace="hr"))
    assert "reserved" in rejections(
        policy, ingress("a", {"/": "web"}, host=host, namespace="rival")
    )


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("http://10.0.0.1:8080/", "without https"),
        ("http://web.hr/", "without https"),
        ("https://WEB.hr.svc.cluster.local./", "another tenant"),
        ("http://alias.shop.svc/", "ExternalName"),
        ("http://manual.shop.svc/", "selects no pods"),
        ("https://$host/login", "no Ingress of this namespace"),
    ],
)
def test_login_urls_that_lead_elsewhere_are_rejected(url: str, message: str) -> None:
    assert message in rejections(
        replace(POLICY, tenants={"hr": "acme"}),
        manifest("Service", "shop", "alias", type="ExternalName"),
        manifest("Service", "shop", "manual", clusterIP="None"),
        service("web"),
        ingress("open", {"/": "web"}),
        ingress("login", {"/login": "web"}, namespace="rival"),
        ingress("private", {"/admin": "web"}, {"auth-url": url}),
    )


def test_a_reserved_hostname_serves_logins_for_its_tenant() -> None:
    items = [
        ingress("login", {"/": "web"}, host=OWN[0], namespace="hr"),
        ingress("private", {"/": "web"}, {"auth-url": f"https://{OWN[0]}/a"}),
    ]
    assert "http://web.hr.svc:80/a" in str(served("shop", items, RESERVED))


@pytest.mark.parametrize("limit", ["MAX_RULES", "MAX_BACKENDS", "MAX_CERTIFICATES"])
def test_a_namespace_over_a_limit_loses_only_its_newest_hostname(
    limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    items = []
    for namespace, name in (("rival", "old"), ("rival", "new"), ("hr", "pay")):
        host = f"{name}.test"
        items += [
            ingress(name, {"/": name}, host=host, namespace=namespace, tls=[{"secretName": name}]),
            service(name, namespace),
            certificate(name, host, namespace),
        ]
    translation = translate(objects_of(items), POLICY)
    monkeypatch.setattr(limits, limit, 1)
    result, excess = limits.within_limits(translation)
    routed = {rule.source.name for site in result.sites for rule in site.rules if rule.targets}
    assert routed & {each.source.name for each in result.certificates} == {"old", "pay"}
    assert [verdict.source.name for verdict in excess] == ["new"]


def test_a_namespace_cannot_keep_the_controller_reading_secrets() -> None:
    items = [
        ingress(f"n{number}", {"/": "web"}, namespace=namespace, tls=[{"secretName": f"n{number}"}])
        for namespace, count in (("rival", 2 * limits.MAX_NAMED_SECRETS), ("hr", 1))
        for number in range(count)
    ]
    keys = missing_secrets(objects_of(items), POLICY)
    assert ("hr", "n0") in keys
    assert len(keys) == limits.MAX_NAMED_SECRETS + 1


def test_a_canary_without_paths_does_not_stop_the_translation() -> None:
    items = [
        ingress(canary, {}, {"app-root": "/a", "canary": canary}, rules=[{"host": "a.test"}])
        for canary in ("false", "true")
    ]
    assert translate(objects_of(items), POLICY).sites


@pytest.mark.parametrize("limit", ["MAX_RULES", "MAX_NAMESPACE_REGEXES"])
def test_excess_paths_are_closed_without_being_compiled(
    limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, limit, 1)
    items = [
        ingress("open", {"/": "web"}, {"use-regex": "true"}, namespace="rival"),
        ingress("guarded", {"/a[0-9]": "web"}, {"limit-rps": "1"}, namespace="rival"),
        ingress("pay", {"/b+": "web"}, {"use-regex": "true"}, namespace="hr", host="a.test"),
    ]
    other, site = translate(objects_of([*COMMON, *items]), POLICY).sites
    assert other.rules[0].targets
    assert not site.rules[0].targets
    assert "[0-9]" not in str(site)


def test_a_guard_with_excess_expressions_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_NAMESPACE_REGEXES", 0)
    rules = [
        {"backendRefs": [{"name": "web", "port": 80}]},
        {"matches": [{"path": {"type": "RegularExpression", "value": "/a+"}}]},
    ]
    parents = [{"namespace": "shared", "name": "main"}]
    route = manifest("HTTPRoute", "rival", "a", parentRefs=parents, rules=rules)
    (site,) = translate(objects_of([*COMMON, route]), POLICY).sites
    assert (site.rules[0].match.regex, site.rules[0].targets) == (None, ())


@pytest.mark.parametrize("paths", [{}, {"/a": "web"}])
@pytest.mark.parametrize(
    ("annotations", "is_served"),
    [
        ({"server-snippet": "location /admin { allow 10.0.0.0/8; deny all; }"}, False),
        ({"auth-tls-secret": "shop/ca"}, False),
        ({"server-snippet": "include guards.conf;"}, False),
        ({"server-snippet": 'if ($cookie_id = "") { return 302 https://sso.test; }'}, False),
        ({"server-snippet": 'if ($http_key != a) { return "403"; }'}, False),
        ({"server-snippet": "sub_filter a b;"}, True),
    ],
)
def test_an_unsupported_guard_for_a_hostname_closes_its_other_ingresses(
    annotations: dict[str, str], is_served: bool, paths: dict[str, str]
) -> None:
    guard = ingress("guard", paths, annotations, host="a.test")
    guard["spec"]["rules"].append({"host": "a.test"})
    items = [service("web"), ingress("open", {"/": "web"}, host="a.test"), guard]
    (site,) = translate(objects_of(items), POLICY).sites
    assert any(rule.targets for rule in site.rules) is is_served
