"""Policies on Ingresses and routes."""

import pytest

from smartgw.kubernetes.compiler import compile_site
from smartgw.kubernetes.model import (
    CONTROLLER_NAME,
    Backend,
    IngressClass,
    TranslationSettings,
    plugin,
)
from smartgw.kubernetes.references import names_unknown_policy
from smartgw.kubernetes.translation import translate
from tests.support.kubernetes.ingresses import CLASS_NAME, Object, ingress, objects_of, service

POLICY = TranslationSettings(
    classes={CLASS_NAME: IngressClass(address="shared")},
    named_policies={
        ("default", "staff"): False,
        ("default", "admins"): False,
        ("default", "keyed"): True,
        ("acme", "foreign"): False,
    },
)
STAFF = {"smartgw.policy": "staff"}
GUARD = plugin({"policy": "staff"})


def manifest(kind: str, **spec: object) -> Object:
    return {"kind": kind, "metadata": {"name": "main", "namespace": "shop"}, "spec": spec}


def route(*filters: Object) -> Object:
    rule = {"backendRefs": [{"name": "web", "port": 80}], "filters": filters}
    return manifest("HTTPRoute", parentRefs=[{"name": "main"}], rules=[rule])


def annotated(item: Object, annotations: dict[str, str]) -> Object:
    merged = (item["metadata"].get("annotations") or {}) | annotations
    return item | {"metadata": item["metadata"] | {"annotations": merged}}


GATEWAY = manifest(
    "Gateway", gatewayClassName="main", listeners=[{"name": "http", "port": 80, "protocol": "HTTP"}]
)
BASE = [manifest("GatewayClass", controllerName=CONTROLLER_NAME), GATEWAY, service("web")]
each_kind = pytest.mark.parametrize(
    "item", [ingress("main", {"/": "web"}), route()], ids=["Ingress", "HTTPRoute"]
)


def outcome(*items: Object) -> tuple[set[tuple[str, ...]], set[str]]:
    """Return the plugins of the rules that reach pods, and the reasons of the failed conditions."""
    translation = translate(objects_of([*BASE, *items]), POLICY)
    assert not any(compile_site(site, POLICY).failures for site in translation.sites)
    served = {
        rule.plugins
        for site in translation.sites
        for rule in site.rules
        if any(isinstance(target, Backend) for target, _ in rule.targets)
    }
    return served, {verdict.reason for verdict in translation.verdicts if not verdict.ok}


@each_kind
def test_the_annotation_guards_the_object(item: Object) -> None:
    assert outcome(annotated(item, STAFF))[0] == {(GUARD,)}


@each_kind
@pytest.mark.parametrize(
    ("key", "name", "reason"),
    [
        ("smartgw.policy", "typo", "PolicyNotFound"),
        ("smartgw.policy", "", "PolicyNotFound"),
        ("smartgw.policy", "foreign", "PolicyNotFound"),
        ("smartgw.policy", "keyed", "RefNotPermitted"),
        ("smartgw.io/policy", "staff", "InvalidPolicy"),
        ("smartgw.polcy", "staff", "InvalidPolicy"),
    ],
)
def test_an_unusable_policy_closes_the_object(
    item: Object, key: str, name: str, reason: str
) -> None:
    served, reasons = outcome(annotated(item, {key: name}))
    assert not served
    assert reason in reasons


@each_kind
def test_the_policy_of_a_service_cannot_be_bypassed(item: Object) -> None:
    labeled = annotated(service("web"), STAFF | {"smartgw.port": "80", "smartgw.deployment": "a"})
    assert not outcome(item, labeled)[0]
    assert outcome(annotated(item, STAFF), labeled)[0] == {(GUARD,)}


def test_an_extension_ref_adds_to_the_annotation() -> None:
    reference = {"group": "smartgw.io", "kind": "Policy", "name": "admins"}
    item = annotated(route({"type": "ExtensionRef", "extensionRef": reference}), STAFF)
    assert outcome(item)[0] == {(GUARD, plugin({"policy": "admins"}))}


def test_a_policy_that_would_be_ignored_is_rejected() -> None:
    canary = ingress("canary", {"/": "web"}, {"canary": "true", "canary-weight": "50"})
    assert (
        "InvalidAnnotation" in outcome(ingress("main", {"/": "web"}), annotated(canary, STAFF))[1]
    )
    assert not outcome(annotated(GATEWAY, STAFF), route())[0]


@each_kind
@pytest.mark.parametrize(("name", "unknown"), [("staff", False), ("new", True), ("foreign", True)])
def test_an_unknown_policy_is_noticed_before_translation(
    item: Object, name: str, unknown: bool
) -> None:
    objects = objects_of([annotated(item, {"smartgw.policy": name})])
    assert names_unknown_policy(objects, POLICY) is unknown
