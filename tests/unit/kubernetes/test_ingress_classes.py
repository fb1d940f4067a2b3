"""The addresses and defaults of Ingress classes."""

import json
from dataclasses import replace

import pytest

from smartgw.kubernetes.annotations import PREFIX
from smartgw.kubernetes.ingress import missing_secrets
from smartgw.kubernetes.ingress_classes import Classes, read_classes
from smartgw.kubernetes.ingress_status import IngressStatuses
from smartgw.kubernetes.model import CONTROLLER_NAME, ApplyOutcome, Translation, TranslationSettings
from smartgw.kubernetes.objects import Objects, parse
from smartgw.kubernetes.translation import translate
from tests.support.kubernetes.ingresses import (
    CLASS_NAME,
    HOST,
    Object,
    ingress,
    objects_of,
    service,
    tls_secret,
)

ALLOWLIST = {"whitelist-source-range": "10.0.0.0/8"}
LOGIN = {"auth-url": "https://login.example/check", "auth-signin": "https://login.example/"}


def policy_with(**settings: object) -> TranslationSettings:
    return TranslationSettings(
        classes=read_classes(["smartgw", f"{CLASS_NAME}={json.dumps(settings)}"])
    )


def translated(policy: TranslationSettings, *items: Object) -> Translation:
    return translate(objects_of([service("web", "shop"), *items]), policy)


@pytest.mark.parametrize("local_gateways", [True, False], ids=["no ports", "no gateways"])
def test_a_class_never_falls_back_to_the_shared_address(local_gateways: bool) -> None:
    item = ingress("wiki", {"/": "web"})
    translation = translated(replace(policy_with(), local_gateways=local_gateways), item)
    assert all(site.listener for site in translation.sites)
    assert bool(translation.ports) is local_gateways
    statuses = IngressStatuses(translation, ApplyOutcome(), ["192.0.2.1"], {})
    status = json.dumps(statuses.of(parse("Ingress", item)))
    assert "NoAddress" in status
    assert "192.0.2.1" not in status


def test_of_two_default_classes_the_shared_one_loses() -> None:
    marked = {"ingressclass.kubernetes.io/is-default-class": "true"}
    spec = {"controller": CONTROLLER_NAME}
    classes = [
        {"kind": "IngressClass", "metadata": {"name": name, "annotations": marked}, "spec": spec}
        for name in ("smartgw", "vpn")
    ]
    item = ingress("wiki", {"/": "web"}, ingressClassName=None)
    (site,) = translated(TranslationSettings(), *classes, item).sites
    assert site.listener is not None


@pytest.mark.parametrize(("address", "name"), [("shared", HOST), ("own", "*")])
@pytest.mark.parametrize("tls", [[], [{"hosts": [HOST]}], [{"secretName": "pending"}]])
def test_the_default_certificate(address: str, name: str, tls: list[Object]) -> None:
    policy = policy_with(address=address, defaultCertificate="shop/default")
    assert missing_secrets(Objects(), policy) == {("shop", "default")}
    item = ingress("wiki", {"/": "web"}, tls=tls)
    translation = translated(policy, item, tls_secret("default", HOST))
    (site,) = translation.sites
    (certificate,) = translation.certificates
    assert (certificate.listener, certificate.hostnames) == (site.listener, (name,))
    assert (site.acme, site.plain_http) == (False, not tls)

    deleted = translated(policy, item)
    assert (deleted.sites, deleted.certificates) == (translation.sites, ())
    assert any("shop/default" in verdict.message for verdict in deleted.verdicts)


@pytest.mark.parametrize(
    ("own", "inherited"),
    [
        ({}, ALLOWLIST | LOGIN),
        ({"auth-url": "", "whitelist-source-range": ""}, ALLOWLIST | LOGIN),
        ({"allowlist-source-range": "0.0.0.0/0"}, LOGIN),
        ({"auth-url": "https://other.example/"}, ALLOWLIST),
        ({"enable-global-auth": "false"}, ALLOWLIST),
        ({"canary": "true"}, {}),
    ],
)
def test_default_annotations(own: dict[str, str], inherited: dict[str, str]) -> None:
    classes = Classes(Objects(), policy_with(annotations=ALLOWLIST | LOGIN))
    manifest = parse("Ingress", ingress("wiki", {"/": "web"}, own)).manifest
    added = classes.with_defaults(manifest).annotations.items() - manifest.annotations.items()
    assert {key.removeprefix(PREFIX): value for key, value in added} == inherited


def test_an_ingress_adds_to_the_blocks_of_its_class() -> None:
    defaults = {"server-snippet": "location /.git { deny all; }", "denylist-source-range": "::1"}
    own = {"server-snippet": "gzip on;", "denylist-source-range": "::2"}
    (site,) = translated(policy_with(annotations=defaults), ingress("a", {"/": "web"}, own)).sites
    assert site.rules[0].match.path == "/.git"
    assert '["::1/128","::2/128"]' in site.rules[-1].plugins[0]


def test_a_wildcard_certificate_does_not_displace_the_default_certificate() -> None:
    translation = translated(
        policy_with(defaultCertificate="shop/default"),
        tls_secret("default", "a.corp.test"),
        tls_secret("all", "*.corp.test", "rival"),
        ingress(
            "all", {"/": "web"}, host="*.corp.test", namespace="rival", tls=[{"secretName": "all"}]
        ),
        ingress("wiki", {"/": "web"}, host="a.corp.test"),
    )
    assert ("a.corp.test",) in [each.hostnames for each in translation.certificates]


def test_a_solver_is_exempt_from_a_login_that_another_class_serves() -> None:
    solver = ingress("solver", {"/.well-known/acme-challenge/token": "web"})
    solver["metadata"]["labels"] = {"acme.cert-manager.io/http01-solver": "true"}
    translation = translated(
        policy_with(annotations=LOGIN),
        solver,
        ingress("wiki", {"/": "web"}),
        ingress("login", {"/": "web"}, host="login.example", ingressClassName="smartgw"),
    )
    rules = {rule.source.name: rule for site in translation.sites for rule in site.rules}
    assert "http://web.shop.svc" in "".join(rules["wiki"].plugins)
    assert "forward_auth" not in "".join(rules["solver"].plugins)


@pytest.mark.parametrize(
    ("argument", "error"),
    [
        ('lan={"adress": "own"}', "lan.adress"),
        ('lan={"default": true}', "only one"),
        ('lan={"service": {"loadBalancerIP": "10.0.0.8"}}', "set its type"),
        ('smartgw={"service": {"type": "ClusterIP"}}', "set the address to own"),
    ],
)
def test_settings_that_would_be_ignored_are_refused(argument: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        read_classes(['nginx={"default": true}', argument])
