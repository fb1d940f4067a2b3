"""The Service of a Gateway."""

import re
from typing import Any

import pytest

from smartgw.kubernetes.load_balancers import (
    addresses_of,
    changes,
    desired_services,
    is_owned,
    service_name,
)
from smartgw.kubernetes.model import Port, ServiceOptions, Source
from smartgw.kubernetes.objects import parse

GATEWAY = Source("Gateway", "shop", "main")
INTERNAL = "networking.gke.io/load-balancer-type"


def desired(
    annotations: dict[str, str], owner: Source = GATEWAY, options: object = None, **spec: Any
) -> dict[str, Any]:
    template = {
        "metadata": {"name": "edge", "uid": "u1", "annotations": annotations},
        "spec": {"type": "LoadBalancer", "selector": {"app": "edge"}, **spec},
    }
    manifest = parse("Service", template).manifest
    ports = {
        Port(owner, 443, "secure", tls=True): 10007,
        Port(owner, 80, "plain", tls=False): 10000,
    }
    services = {owner: ServiceOptions.model_validate(options or {})}
    return desired_services(manifest, ports, services)[owner]


def test_a_service_is_as_private_as_the_template_but_does_not_take_its_address() -> None:
    identities = (
        "kubernetes.digitalocean.com/load-balancer-id",
        "metallb.io/loadBalancerIPs",
        "service.beta.kubernetes.io/aws-load-balancer-eip-allocations",
        "service.beta.kubernetes.io/azure-load-balancer-ipv4",
        "external-dns.alpha.kubernetes.io/hostname",
        "meta.helm.sh/release-namespace",
    )
    service = desired(
        {INTERNAL: "Internal", **dict.fromkeys(identities, "x")},
        loadBalancerSourceRanges=["10.0.0.0/8"],
        loadBalancerIP="192.0.2.1",
    )
    assert service["metadata"]["annotations"][INTERNAL] == "Internal"
    assert not service["metadata"]["annotations"].keys() & identities
    assert service["spec"]["loadBalancerSourceRanges"] == ["10.0.0.0/8"]
    assert service["spec"]["loadBalancerIP"] is None
    ports = [(port["port"], port["targetPort"]) for port in service["spec"]["ports"]]
    assert ports == [(80, 10000), (443, 10007)]
    assert is_owned(parse("Service", service).manifest, "edge")
    assert not is_owned(parse("Service", service).manifest, "other")


def test_an_update_removes_only_what_was_copied() -> None:
    stored = desired({INTERNAL: "Internal"}, selector={"app": "edge", "old": "1"})
    stored["metadata"]["annotations"]["cloud.example/state"] = "ready"
    stored["spec"]["ports"][0]["nodePort"] = 31000
    current = parse("Service", stored).manifest
    unchanged = desired({INTERNAL: "Internal"}, selector={"app": "edge", "old": "1"})
    assert changes(current, unchanged) is None
    patch = changes(current, desired({}))
    assert patch is not None
    assert patch["metadata"]["annotations"][INTERNAL] is None
    assert "cloud.example/state" not in patch["metadata"]["annotations"]
    assert patch["spec"]["selector"] == {"app": "edge", "old": None}


def test_a_class_does_not_inherit_the_load_balancer() -> None:
    owner = Source("IngressClass", "", "internal")
    public: dict[str, Any] = {"loadBalancerClass": "public", "externalTrafficPolicy": "Local"}
    spec = desired({}, owner, **public)["spec"]
    assert (spec["type"], spec["externalTrafficPolicy"]) == ("ClusterIP", None)
    service = desired({INTERNAL: "External"}, owner, {"type": "LoadBalancer"}, **public)
    assert INTERNAL not in service["metadata"]["annotations"]
    assert service["spec"]["loadBalancerClass"] is None


def test_a_gateways_options_override_the_template_until_they_are_removed() -> None:
    options = {
        "annotations": {INTERNAL: "Internal"},
        "labels": {"pool": "lan"},
        "loadBalancerIP": "10.0.0.8",
    }
    current = parse("Service", desired({INTERNAL: "External"}, options=options)).manifest
    assert (current.annotations[INTERNAL], current.labels["pool"]) == ("Internal", "lan")
    assert current.spec["loadBalancerIP"] == "10.0.0.8"
    patch = changes(current, desired({}))
    assert patch is not None
    assert patch["metadata"]["labels"]["pool"] is patch["spec"]["loadBalancerIP"] is None


def test_fields_that_a_load_balancer_controller_fills_in_are_kept() -> None:
    stored = desired({})
    stored["spec"] |= {"loadBalancerClass": "cloud.example/nlb", "loadBalancerIP": "192.0.2.1"}
    assert changes(parse("Service", stored).manifest, desired({})) is None


def test_names_are_valid_and_distinct() -> None:
    gateways = [("a-b", "c"), ("a", "b-c"), ("a", "b.c"), ("a", "x" * 253), ("b", "x" * 253)]
    names = {service_name("edge", *gateway) for gateway in gateways}
    assert len(names) == len(gateways)
    assert all(re.fullmatch(r"[a-z][a-z0-9-]{0,61}[a-z0-9]", name) for name in names)


@pytest.mark.parametrize(
    ("kind", "entries", "expected"),
    [
        ("LoadBalancer", [], ()),
        ("LoadBalancer", [{"ip": "192.0.2.1"}, {"hostname": "lb.test"}], ("192.0.2.1", "lb.test")),
        ("NodePort", [], ("10.96.0.7",)),
    ],
)
def test_addresses(kind: str, entries: list[object], expected: tuple[str, ...]) -> None:
    service = {
        "metadata": {"name": "edge"},
        "spec": {"type": kind, "clusterIPs": ["10.96.0.7"]},
        "status": {"loadBalancer": {"ingress": entries}},
    }
    assert addresses_of(parse("Service", service)) == expected


@pytest.mark.parametrize("kind", ["ClusterIP", "NodePort", "LoadBalancer"])
def test_external_ips_are_published_without_a_load_balancer(kind: str) -> None:
    spec = {"type": kind, "clusterIPs": ["10.96.0.7"], "externalIPs": ["192.0.2.7"]}
    service = {"metadata": {"name": "edge"}, "spec": spec}
    assert addresses_of(parse("Service", service)) == ("192.0.2.7",)
