"""The import check carries over or names everything that the old installation does."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from smartgw.cli import main
from smartgw.kubernetes.annotations import PREFIX
from smartgw.kubernetes.importer.items import read_items
from smartgw.kubernetes.importer.report import report
from smartgw.kubernetes.model import CONTROLLER_NAME, TranslationSettings
from smartgw.kubernetes.objects import KINDS
from smartgw.kubernetes.translation import translate
from tests.support.kubernetes.ingresses import objects_of

Object = dict[str, Any]
ENVOY = "gateway.envoyproxy.io/v1alpha1"
TO_ROUTE = {"kind": "HTTPRoute", "name": "wiki"}


def item(
    kind: str, name: str, spec: Object | None = None, api: str = "", **metadata: Any
) -> Object:
    return {
        "apiVersion": api or (KINDS[kind].api_version if kind in KINDS else "v1"),
        "kind": kind,
        "metadata": {"name": name, "namespace": "web", **metadata},
        "spec": spec,
    }


def ingress(name: str, annotations: Object | None = None) -> Object:
    """Return an Ingress of the class with the same name."""
    backend = {"service": {"name": "app", "port": {"number": 80}}}
    paths = [{"path": "/", "pathType": "Prefix", "backend": backend}]
    spec = {"ingressClassName": name, "rules": [{"host": "a.example", "http": {"paths": paths}}]}
    prefixed = {PREFIX + key: value for key, value in (annotations or {}).items()}
    return item("Ingress", name, spec, annotations=prefixed)


def nginx(name: str, config: Object, *args: str) -> list[Object]:
    """Return an installation of ingress-nginx, whose last object is its ConfigMap."""
    options = [f"--configmap=$(POD_NAMESPACE)/{name}", "--controller-class", name, *args]
    pod = {"containers": [{"args": ["/nginx-ingress-controller", *options]}]}
    labels = {"app": name}
    service = {"type": "LoadBalancer", "selector": labels, "ports": [{"port": 443}]}
    webhook = {"selector": labels, "ports": [{"name": "https-webhook", "port": 443}]}
    annotations = {"lb.example/scheme": name, "meta.helm.sh/release-name": name}
    return [
        item("Deployment", name, {"template": {"metadata": {"labels": labels}, "spec": pod}}),
        item("IngressClass", name, {"controller": name}),
        item("Service", f"{name}-admission", webhook),
        item("Service", name, service, annotations=annotations),
        item("ConfigMap", name) | {"data": config},
    ]


def gateway(**spec: Any) -> Object:
    listeners = [{"name": "http", "port": 80, "protocol": "HTTP"}]
    return item("Gateway", "edge", {"gatewayClassName": "other", "listeners": listeners, **spec})


def route(**metadata: Any) -> Object:
    rules = [{"backendRefs": [{"name": "app", "port": 80}]}]
    spec = {"parentRefs": [{"name": "edge", "sectionName": "http"}], "rules": rules}
    return item("HTTPRoute", "wiki", spec, labels={"login": "yes"}, **metadata)


def check(*documents: Any) -> tuple[dict[str, str], Object]:
    """Return each object's reason or result followed by its messages, and the values."""
    result = report(read_items(list(documents)))
    texts = {}
    for each in result["objects"]:
        messages = [problem["message"] for problem in each["problems"]]
        outcome = each["reason"] or each["result"]
        texts[f"{each['kind']} {each['name']}"] = "\n".join([outcome, *messages])
    return texts, result["values"]


def test_each_controller_becomes_a_class() -> None:
    proxies = {"use-forwarded-headers": True, "proxy-real-ip-cidr": "10.1.0.0/16", "hsts": False}
    guards = {
        "force-ssl-redirect": True,
        "whitelist-source-range": "10.0.0.0/8",
        "block-cidrs": "10.9.0.0/16",
        "global-auth-url": "https://login.example/check",
    }
    args = "--default-ssl-certificate=web/wildcard", "--watch-ingress-without-class", "--v=2"
    results, values = check(
        *nginx("internal", proxies | guards, *args),
        *nginx("external", proxies | {"worker-processes": 2, "enable-modsecurity": False}),
        ingress("internal"),
        ingress("external"),
    )
    assert set(results.values()) == {"served"}
    assert values["settings"]["proxy"] == {"trusted_proxies": ["10.1.0.0/16"]}
    assert values["controller"]["classes"]["internal"] == {
        "default": True,
        "defaultCertificate": "web/wildcard",
        "annotations": {
            "auth-url": "https://login.example/check",
            "denylist-source-range": "10.9.0.0/16",
            "force-ssl-redirect": "true",
            "proxy-body-size": "1m",
            "whitelist-source-range": "10.0.0.0/8",
        },
        "service": {"type": "LoadBalancer", "annotations": {"lb.example/scheme": "internal"}},
    }


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"enable-modsecurity": True}, "GuardLost"),
        ({"server-snippet": "deny all;"}, "GuardLost"),
        ({"block-user-agents": "curl"}, "GuardLost"),
        ({"use-forwarded-headers": True, "proxy-real-ip-cidr": "0.0.0.0/0"}, "GuardLost"),
        ({"whitelist-source-range": "office"}, "InvalidAnnotation"),
    ],
)
def test_a_guard_that_is_not_carried_over_fails(config: Object, reason: str) -> None:
    results, _ = check(*nginx("a", config), ingress("a", {"denylist-source-range": "10.0.0.1"}))
    assert results["Ingress a"].startswith(reason)


def test_differences_are_named_without_their_values() -> None:
    config = {"new-option": "hidden", "add-headers": "web/headers", "use-http2": False}
    results, values = check(
        *nginx("a", config, "--tcp-services-configmap=web/tcp", "--new-flag"),
        *nginx("b", {"use-proxy-protocol": True, "proxy-real-ip-cidr": "10.0.0.0/8"}),
        item("ConfigMap", "headers") | {"data": {"X-Token": "hidden"}},
        item("ConfigMap", "tcp") | {"data": {2222: "web/git:22"}},
    )
    for name in (*config, "X-Token", "2222", "--new-flag", "hsts-include-subdomains"):
        assert name in results["Deployment a"]
    assert "hidden" not in str(results)
    assert results["Deployment b"].startswith("NotCarriedOver\nsettings.listen.proxy_protocol")
    assert values["settings"].keys() == {"log", "certs"}


def test_missing_parts_of_the_installation_are_named() -> None:
    results, values = check(ingress("a"), *nginx("b", {})[:-1], route())
    assert "NOT checked" in results["IngressClass a"]
    assert values["controller"]["classes"]["a"] == {"service": {"type": "ClusterIP"}}
    assert results["Deployment b"].startswith("NotCarriedOver\nConfigMap web/b")
    assert results["HTTPRoute wiki"].startswith("warning\nGateway web/edge is not in the input")


def test_backends_outside_the_cluster_are_allowed_or_named() -> None:
    objects = ingress("a"), item("Service", "app", {"ports": [{"port": 80}]})
    assert "agent.externalNetworks" in check(*objects)[0]["Ingress a"]
    endpoints = item("Endpoints", "app") | {"subsets": [{"addresses": [{"ip": "10.0.0.7"}]}]}
    results, values = check(*objects, endpoints)
    assert results["Ingress a"] == "served"
    assert values["agent"] == {"externalNetworks": ["10.0.0.7/32"]}


def test_gateways_of_any_class_get_their_allowlists() -> None:
    tls = {"certificateRefs": [{"name": "absent"}]}
    edge = gateway(
        listeners=[{"name": "http", "port": 443, "protocol": "HTTPS", "tls": tls}],
        addresses=[{"value": "192.0.2.1"}],
        infrastructure={"annotations": {"lb.example/pool": "a"}},
    )
    results, values = check(edge, route())
    assert results["Gateway edge"].startswith("warning\nneeds gatewayClassName: smartgw")
    assert results["HTTPRoute wiki"] == "served"
    assert values["controller"]["gatewayAnnotations"] == ["lb.example/pool"]
    assert values["controller"]["gatewayAddresses"] == ["192.0.2.1/32"]


@pytest.mark.parametrize(
    ("kind", "api", "spec", "outcome"),
    [
        ("SecurityPolicy", ENVOY, {"targetRefs": [TO_ROUTE], "oidc": {}}, "GuardLost"),
        ("SecurityPolicy", ENVOY, {"targetRefs": [TO_ROUTE], "cors": {}}, "warning"),
        ("BackendTrafficPolicy", ENVOY, {"targetRef": TO_ROUTE, "timeout": {}}, "warning"),
        (
            "AuthPolicy",
            "a.example/v1",
            {"targetRef": {"kind": "Service", "name": "app"}},
            "GuardLost",
        ),
        ("AuthorizationPolicy", "security.istio.io/v1", {}, "GuardLost"),
    ],
)
def test_other_vendors_policies_are_named(kind: str, api: str, spec: Object, outcome: str) -> None:
    policy = item(kind, "old", spec, api)
    results, _ = check(gateway(), route(), policy)
    assert results["HTTPRoute wiki"].startswith(f"{outcome}\nwould lose {kind} web/old")
    assert "HTTPRoute web/wiki" in results[f"{kind} old"]
    results, _ = check(gateway(), route(annotations={"smartgw.policy": "staff"}), policy)
    assert results["HTTPRoute wiki"].startswith("warning")


def test_a_policy_in_one_rule_does_not_replace_the_guard_of_another() -> None:
    wiki = route()
    reference = {"group": "smartgw.io", "kind": "Policy", "name": "staff"}
    wiki["spec"]["rules"].append({"filters": [{"type": "ExtensionRef", "extensionRef": reference}]})
    guard = item("AuthPolicy", "old", {"targetRef": TO_ROUTE}, "a.example/v1")
    assert check(gateway(), wiki, guard)[0]["HTTPRoute wiki"].startswith("GuardLost")


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        (None, "GuardLost"),
        ({"provider": {"envoyService": {"type": "ClusterIP"}}}, "GuardLost"),
        ({"service": {"loadBalancerSourceRanges": ["10.0.0.0/8"]}}, "GuardLost"),
        ({"service": {"annotations": {"lost": "yes"}}}, "GuardLost"),
        ({"service": {"annotations": {"copied": "yes"}, "type": "LoadBalancer"}}, "warning"),
        ({"mergeGateways": True}, "no longer share an address"),
    ],
)
def test_the_parameters_of_a_gateway_class(parameters: Object | None, expected: str) -> None:
    reference = {"kind": "EnvoyProxy", "namespace": "web", "name": "old"}
    results, _ = check(
        gateway(infrastructure={"annotations": {"copied": "yes"}}),
        item("GatewayClass", "other", {"parametersRef": reference}),
        parameters and item("EnvoyProxy", "old", parameters, ENVOY),
    )
    assert expected in results["Gateway edge"]


def test_an_internal_gateway_must_choose_its_address() -> None:
    addresses = [{"value": "10.0.0.8"}]
    status = {"status": {"addresses": addresses}}
    for internal in (gateway() | status, gateway(gatewayClassName="gke-l7-rilb")):
        assert check(internal)[0]["Gateway edge"].startswith("GuardLost")
    assert check(gateway(addresses=addresses) | status)[0]["Gateway edge"].startswith("warning")


def test_global_settings_of_traefik_and_cilium_are_named() -> None:
    pod = {"containers": [{"args": ["--entryPoints.web.http.middlewares=login@file"]}]}
    selector = {"matchExpressions": [{"key": "reserved:ingress", "operator": "Exists"}]}
    listener = {"name": "web", "port": 8000, "protocol": "HTTP"}
    results, _ = check(
        gateway(gatewayClassName="traefik", listeners=[listener]),
        item("Deployment", "traefik", {"template": {"spec": pod}}),
        item("CiliumClusterwideNetworkPolicy", "lan", {"endpointSelector": selector}),
    )
    assert "published on port 8000" in results["Gateway edge"]
    assert results["Deployment traefik"].startswith("GuardLost")
    assert results["CiliumClusterwideNetworkPolicy lan"].startswith("GuardLost")


def test_the_pool_has_room_for_all_gateways() -> None:
    listeners = [{"name": f"p{port}", "port": port, "protocol": "HTTP"} for port in range(1, 21)]
    assert check(gateway(listeners=listeners))[1]["controller"]["poolSize"] == 40


def test_other_vendors_routes_and_plugins_fail() -> None:
    results, _ = check(
        route(annotations={"konghq.com/plugins": "keys"}),
        item("KongPlugin", "keys", api="configuration.konghq.com/v1"),
        item("IngressRoute", "old", api="traefik.io/v1alpha1"),
        item("Gateway", "old", api="networking.istio.io/v1"),
    )
    assert results["HTTPRoute wiki"].startswith("GuardLost")
    assert "HTTPRoute web/wiki" in results["KongPlugin keys"]
    assert results["IngressRoute old"].startswith("UnsupportedKind")
    assert results["Gateway old"].startswith("UnsupportedKind")


@pytest.mark.parametrize(
    ("target", "namespace", "is_closed"),
    [
        ({"targetRef": TO_ROUTE}, "web", True),
        ({"targetRefs": [{"kind": "Gateway", "name": "edge"}]}, "web", True),
        (
            {"targetSelectors": [{"kind": "HTTPRoute", "matchLabels": {"login": "yes"}}]},
            "web",
            True,
        ),
        (
            {"targetSelectors": [{"kind": "HTTPRoute", "matchLabels": {"login": "no"}}]},
            "web",
            False,
        ),
        ({"targetRef": {"kind": "Gateway", "name": "edge", "sectionName": "b"}}, "web", False),
        ({"targetRef": TO_ROUTE | {"namespace": "web"}}, "attacker", False),
    ],
)
@pytest.mark.parametrize(
    ("kind", "spec", "is_guard"),
    [
        ("SecurityPolicy", {"oidc": {}}, True),
        ("ClientTrafficPolicy", {"tls": {"clientValidation": {}}}, True),
        ("ClientTrafficPolicy", {"tls": {"minVersion": "1.2"}}, False),
        ("BackendTrafficPolicy", {"rateLimit": {}}, True),
        ("EnvoyExtensionPolicy", {"wasm": []}, True),
    ],
)
def test_the_controller_closes_a_route_until_its_envoy_guard_is_replaced(
    target: Object, namespace: str, is_closed: bool, kind: str, spec: Object, is_guard: bool
) -> None:
    def is_served(wiki: Object) -> bool:
        items = [
            item("GatewayClass", "other", {"controllerName": CONTROLLER_NAME}),
            item("Service", "app", {"ports": [{"port": 80}]}),
            item(kind, "old", spec | target, namespace=namespace),
        ]
        policy = TranslationSettings(named_policies={("default", "staff"): False})
        (site,) = translate(objects_of([*items, gateway(), wiki]), policy).sites
        return bool(site.rules[0].targets)

    assert is_served(route()) is not (is_closed and is_guard)
    assert is_served(route(annotations={"smartgw.policy": "staff"}))


@pytest.mark.parametrize(
    "text",
    [
        "{kind: Ingress, metadata: {name: odd}, spec: [1]}",
        "{kind: Ingress, metadata: {name: odd}, spec: {backend: {serviceName: a}}}",
        "{kind: Gateway, metadata: {name: odd}, spec: &loop {listeners: [*loop]}}",
        "{kind: HTTPRoute, metadata: {name: odd}, spec: {parentRefs: [~, 2020-01-01]}}",
        "{kind: Service, metadata: {name: odd, labels: {a: &loop [*loop, *loop]}}}",
    ],
)
def test_a_malformed_object_does_not_affect_the_others(text: str) -> None:
    odd = yaml.safe_load(text)
    results, _ = check(odd, None, "text", {"kind": []}, ingress("a"), gateway(), route())
    assert results[f"{odd['kind']} odd"].startswith("Invalid")
    assert results["Ingress a"] == results["HTTPRoute wiki"] == "served"


def test_command(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "all.yaml"
    command = ["debug", "import", "ingress", str(file)]
    objects = [*nginx("a", {}), ingress("a", {"ssl-redirect": False, "proxy-body-size": 0})]
    file.write_text(yaml.safe_dump_all(objects) + "---\n[=, !custom {a: b}]")
    assert main.main(command) == 0
    text, values = capsys.readouterr().out.split("# Values for the Helm chart")
    assert "1 served, 1 served with warnings, 0 rejected" in text
    assert yaml.safe_load(values) == check(*objects)[1]

    file.write_text(json.dumps({"kind": "List", "items": [ingress("a", {"server-snippet": "x"})]}))
    assert main.main([*command, "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["objects"][0]["result"] == "rejected"

    for text in ("data:\n  key: hidden: {{ x }}", "!!bool hidden"):
        file.write_text(text)
        assert main.main(command) == 1
        error = capsys.readouterr().err
        assert "not valid YAML" in error
        assert "hidden" not in error

    doubling = "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(60))
    for text in ("a0: &a0 {k: v}\n" + doubling, "a: &a [*a]"):
        file.write_text(text)
        assert main.main(command) == 1
        assert "aliases expand to too much text" in capsys.readouterr().err


def test_the_ca_of_a_tls_policy_is_assumed_to_exist() -> None:
    validation = {"hostname": "nas", "caCertificateRefs": [{"kind": "ConfigMap", "name": "ca"}]}
    spec = {"targetRefs": [{"kind": "Service", "name": "app"}], "validation": validation}
    texts, _ = check(
        gateway(gatewayClassName="smartgw"), route(), item("BackendTLSPolicy", "tls", spec)
    )
    assert all(text.startswith("served") for text in texts.values()), texts


def test_the_hostname_of_a_shared_login_service_is_reserved() -> None:
    app = ingress("app", {"auth-url": "https://login.example/api/verify"})
    login, rival = ingress("login"), ingress("rival")
    for each in (login, rival):
        each["metadata"]["namespace"] = each["metadata"]["name"]
        each["spec"]["rules"][0]["host"] = "login.example"
    results, values = check(app, login)
    assert results["Ingress app"] == "served"
    assert values["agent"] == {"namespaces": {"login": ["login.example"]}}
    results, values = check(app, login, rival)
    assert "served by another namespace" in results["Ingress app"]
    assert "agent" not in values


def test_differences_of_accepted_ingresses_are_named() -> None:
    app = ingress("app", {"limit-rps": "5"})
    [rule] = app["spec"]["rules"]
    rule["host"] = "*.a.example"
    rule["http"]["paths"][0]["path"] = "/docs/"
    text = str(report(read_items([app])))
    for difference in (
        "429",
        "any depth",
        "redirected to /docs/",
        "%2F",
        "1 MiB",
        "proxy.upgrades",
    ):
        assert difference in text


@pytest.mark.parametrize(
    ("origin", "difference"), [("*", "every request header"), ("https://a.example", "are removed")]
)
def test_cors_differences_are_named(origin: str, difference: str) -> None:
    results, _ = check(ingress("app", {"enable-cors": "true", "cors-allow-origin": origin}))
    assert difference in results["Ingress app"]


@pytest.mark.parametrize("default", [{}, {"denylist-source-range": "10.0.0.0/8"}])
def test_adding_to_a_class_default_is_reported(default: Object) -> None:
    results, _ = check(*nginx("a", default), ingress("a", {"denylist-source-range": "10.9.0.0/16"}))
    assert ("adds to the default of its class" in results["Ingress a"]) == bool(default)


def test_annotations_with_the_same_warning_share_a_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A lost limit stands out among annotations that only tune nginx."""
    annotations = {
        "client-body-buffer-size": "1m",
        "limit-connections": "5",
        "proxy-next-upstream-tries": "2",
    }
    file = tmp_path / "ingress.json"
    file.write_text(json.dumps(ingress("nginx", annotations)))
    assert main.main(["debug", "import", "ingress", str(file)]) == 0
    tuning, limit = (line for line in capsys.readouterr().out.splitlines() if PREFIX in line)
    assert tuning == (
        f"  warning   {PREFIX}client-body-buffer-size, {PREFIX}proxy-next-upstream-tries: "
        "ignored, because it only tunes nginx"
    )
    assert limit.startswith(f"  warning   {PREFIX}limit-connections: ignored, so connections")
