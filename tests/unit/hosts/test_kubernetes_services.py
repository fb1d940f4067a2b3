"""Which pods of which Services an agent serves, and under which names."""

from collections.abc import Mapping, Sequence
from ipaddress import ip_network
from typing import Any

import pytest

from smartgw.base.hostnames import is_hostname
from smartgw_hosts.containers.kubernetes.backends import (
    backend_services,
    exposed_ports,
    parse_backends,
    parse_spec,
)
from smartgw_hosts.containers.kubernetes.namespaces import Namespaces
from smartgw_hosts.containers.kubernetes.services import (
    HANDOFF_SECONDS,
    PodSelector,
    Service,
    parse_service,
    parse_slice,
)
from smartgw_hosts.containers.model import BackendTls, Inventory

HTTP = {"name": "http", "port": 80, "targetPort": 8080}
METRICS = {"name": "metrics", "port": 9090}
API = {"smartgw.app": "api"}


def service(
    labels: Mapping[str, str] = API,
    *,
    namespace: str = "prod",
    annotations: Mapping[str, str] | None = None,
    grants: Sequence[str] = (),
    of_tenants: Sequence[str] = (),
    **spec: Any,
) -> Service:
    metadata = {"namespace": namespace, "name": "api", "uid": "1", "labels": labels}
    item = {"metadata": {**metadata, "annotations": annotations}, "spec": {"ports": [HTTP], **spec}}
    (parsed,) = parse_service(item, Namespaces(grants, of_tenants=of_tenants))
    return parsed


def pod(name: str, address: str = "10.0.0.1", node: str = "n1", **conditions: bool) -> Any:
    return {
        "addresses": [address],
        "targetRef": {"name": name},
        "nodeName": node,
        "zone": "eu-1a",
        "conditions": conditions,
    }


def endpoint_slice(*pods: Any, namespace: str = "prod", family: str = "IPv4") -> Any:
    labels = {"kubernetes.io/service-name": "api"}
    return parse_slice(
        {
            "metadata": {"namespace": namespace, "labels": labels},
            "addressType": family,
            "ports": [{"name": "metrics", "port": 9091}, {"name": "http", "port": 8080}],
            "endpoints": pods,
        }
    )


def pod_names(inventory: Inventory) -> list[str]:
    return [container.name.partition("/")[0] for container in inventory.containers]


def test_a_service_without_our_labels_is_ignored() -> None:
    metadata = {"namespace": "a", "name": "b", "uid": "1", "labels": {"app": "b"}}
    assert parse_service({"metadata": metadata, "spec": {}}, Namespaces()) == []


def test_a_service_can_serve_several_ports() -> None:
    labels = {**API, "smartgw.port": "http", "smartgw.m.port": "metrics", "smartgw.m.path": "/m"}
    metadata = {"namespace": "prod", "name": "api", "uid": "1", "annotations": labels}
    spec = {"ports": [HTTP, {"name": "metrics", "port": 90}]}
    services = parse_service({"metadata": metadata, "spec": spec}, Namespaces())
    main, metrics = PodSelector("n1").select(services, [endpoint_slice(pod("a"))], 0).containers
    assert (main.address[1], metrics.address[1], metrics.path) == (8080, 9091, "/m")
    assert main.name != metrics.name


def test_only_ready_pods_of_this_node_and_namespace_are_served() -> None:
    slices = [
        endpoint_slice(
            pod("ready"),
            pod("elsewhere", node="n2"),
            pod("starting", ready=False),
            pod("published-unready", ready=True, serving=False),
        ),
        endpoint_slice(pod("foreign"), namespace="staging"),
    ]
    labeled = service(annotations={"smartgw.health-path": "/healthz"})
    (container,) = PodSelector("n1").select([labeled], slices, now=0).containers
    assert (container.app, container.address) == ("api--prod", ("10.0.0.1", 8080))
    assert (container.region, container.health_path) == ("eu-1a", "/healthz")
    assert container.source == "Service prod/api"
    assert is_hostname(f"{container.app}.example.com")


@pytest.mark.parametrize(("family", "address"), [("IPv4", "10.0.0.1"), ("IPv6", "fd00::1")])
def test_a_dual_stack_pod_is_one_container(family: str, address: str) -> None:
    slices = [endpoint_slice(pod("a")), endpoint_slice(pod("a", "fd00::1"), family="IPv6")]
    (container,) = PodSelector("n1").select([service(ipFamilies=[family])], slices, 0).containers
    assert container.address[0] == address


def test_a_terminating_pod_serves_until_its_replacement_is_established() -> None:
    selector = PodSelector("n1")

    def served(now: float, *pods: Any) -> list[str]:
        return pod_names(selector.select([service()], [endpoint_slice(*pods)], now))

    old = pod("old", ready=False, serving=True, terminating=True)
    new = pod("new", node="n2")
    assert served(0, pod("old")) == ["old"]
    assert served(50, old) == ["old"]
    assert served(100, old, new) == ["old"]
    assert selector.handing_off
    assert served(100 + HANDOFF_SECONDS, old, new) == []
    assert not selector.handing_off
    assert served(200, old) == [], "a pod that was removed does not return"


def test_a_large_namespace_cannot_push_another_past_the_agents_limit() -> None:
    services = [service(namespace="aaa"), service()]
    slices = [
        endpoint_slice(*(pod(f"flood-{number}") for number in range(50)), namespace="aaa"),
        endpoint_slice(pod("a"), pod("b")),
    ]
    names = pod_names(PodSelector("n1").select(services, slices, now=0))
    assert names[:4] == ["flood-0", "a", "flood-1", "b"]
    assert len(names) == 52


def test_an_endpoint_on_no_node_is_a_problem() -> None:
    inventory = PodSelector("n1").select([service()], [endpoint_slice(pod("a", node=""))], 0)
    assert "agent.externalNetworks" in inventory.problems[0].message
    assert not inventory.containers


@pytest.mark.parametrize(
    ("node", "weights"), [("", [50, 50]), ("windows", [50, 50]), ("n3", [100])]
)
def test_two_agents_share_an_endpoint_without_an_agent(node: str, weights: list[int]) -> None:
    nodes = ["n1", "n2", "n3", "n4"]
    agents = endpoint_slice(*(pod(name, node=name) for name in nodes), namespace="smartgw")
    slices = [agents, endpoint_slice(pod("a", node=node))]
    served = []
    for name in nodes:
        selector = PodSelector(name, [ip_network("10.0.0.0/24")], ("smartgw", "api"))
        served += [each.weight for each in selector.select([service()], slices, 0).containers]
    assert served == weights


@pytest.mark.parametrize(
    ("address", "problem"),
    [
        ("192.0.2.1", ""),
        ("127.0.0.1", "never served"),
        ("169.254.169.254", "never served"),
        ("::ffff:10.0.0.1", "never served"),
        ("fd00:ec2::254", "never served"),
        ("10.0.0.1", "another namespace"),
        ("10.96.0.1", "another namespace"),
    ],
)
def test_an_external_name_is_checked_after_it_is_resolved(address: str, problem: str) -> None:
    selector = PodSelector("n1", [ip_network("0.0.0.0/0"), ip_network("::/0")])
    selector.resolved = {"nas.test": [address]}
    selector.cluster_ips = {"10.96.0.1": "default"}
    ports = [{**HTTP, "appProtocol": "HTTPS"}]
    external = service(type="ExternalName", externalName="nas.test", ports=ports)
    foreign = endpoint_slice(pod("a", ready=False), namespace="rival")
    inventory = selector.select([external], [foreign], 0)
    served = [(each.address, each.tls) for each in inventory.containers]
    assert served == ([] if problem else [((address, 8080), BackendTls())])
    assert problem in str(inventory.problems)


@pytest.mark.parametrize("port", ["http", "80", "8080"])
def test_a_port_is_chosen_by_name_number_or_target(port: str) -> None:
    assert service({**API, "smartgw.port": port}, ports=[METRICS, HTTP]).port_name == "http"


@pytest.mark.parametrize(("label", "http2"), [({}, True), ({"smartgw.http2": "false"}, False)])
def test_app_protocol_selects_http2_unless_a_label_overrides_it(
    label: dict[str, str], http2: bool
) -> None:
    labels = service({**API, **label}, ports=[{**HTTP, "appProtocol": "kubernetes.io/h2c"}]).labels
    assert labels is not None
    assert labels.http2 is http2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"ports": [HTTP, METRICS]}, "set smartgw.port to one of: http, metrics"),
        ({"labels": {**API, "smartgw.port": "81"}}, "no TCP port 81"),
        ({"ports": [{**HTTP, "protocol": "UDP"}]}, "no TCP port"),
        ({"type": "ExternalName", "externalName": "nas.test"}, "agent.externalNetworks"),
        ({"labels": {"smartgw.ap": "api"}}, "did you mean smartgw.app?"),
        ({"labels": {**API, "smartgw.network": "a"}}, "unknown label"),
        ({"annotations": {"smartgw.app": "other"}}, "different values"),
        ({"labels": {"smartgw.app": "api--staging"}, "grants": ["prod=*"]}, "must not contain"),
        ({"labels": {"smartgw.app": "a" * 60}}, "over 63 characters"),
        ({"labels": {"smartgw.app": "xn"}}, "--namespace prod=xn"),
    ],
)
def test_a_wrong_service_is_reported_and_not_served(options: dict[str, Any], message: str) -> None:
    inventory = PodSelector("n1").select([service(**options)], [endpoint_slice(pod("a"))], 0)
    assert not inventory.containers
    assert message in inventory.problems[0].message


def test_only_a_granted_namespace_gets_a_global_app_id() -> None:
    namespaces = Namespaces(["prod=shop,blog-*", "staging=preview"])
    assert namespaces.app_id("prod", "shop") == "shop"
    assert namespaces.app_id("prod", "blog-eu") == "blog-eu"
    assert namespaces.app_id("prod", "shopping") == "shopping--prod"
    assert namespaces.app_id("staging", "shop") == "shop--staging"


def test_a_reserved_hostname_is_dropped_in_other_namespaces() -> None:
    options: dict[str, Any] = {
        "annotations": {"smartgw.hostnames": "a.shop.example.com,example.org"},
        "grants": ["prod=*.example.com"],
    }
    assert not service(**options).problems
    other = service(namespace="staging", **options)
    assert other.labels is not None
    assert other.labels.hostnames == ("example.org",)
    assert "a.shop.example.com is reserved" in other.problems[0]


@pytest.mark.parametrize(
    "grants",
    [
        ["a=shop", "b=shop"],
        ["a=shop-eu*", "b=shop*"],
        ["a=*", "b=shop"],
        ["a=*.example.com", "b=*.eu.example.com"],
        ["a=shop.example.com", "b=*.example.com"],
        ["a=api--b"],
        ["a=*-eu"],
        ["a"],
        ["=shop"],
    ],
)
def test_invalid_or_overlapping_grants_are_rejected(grants: list[str]) -> None:
    with pytest.raises(ValueError, match=r"overlaps|must be a namespace"):
        Namespaces(grants)


def backend_containers(lines: str, **spec: Any) -> list[tuple[str, int, bool]]:
    """Return the app, port and protocol of each container, for a Service that is also labeled."""
    backends = parse_backends({"metadata": {"name": "list"}, "data": {"backends": lines}})
    ports = parse_spec({"metadata": {"uid": "1"}, "spec": {"ports": [HTTP, METRICS], **spec}})
    listed = backend_services(backends, {("prod", "api"): ports})
    inventory = PodSelector("n1").select([service(), *listed], [endpoint_slice(pod("a"))], now=0)
    labeled, *containers = inventory.containers
    assert labeled.app == "api--prod"
    assert len({container.name for container in inventory.containers}) == len(containers) + 1
    return [(container.app, container.address[1], container.http2) for container in containers]


def test_each_listed_port_is_an_app_and_other_lines_are_skipped() -> None:
    lines = (
        "svc.other.api.80 {}\nsvc.prod.api.80 {}\nsvc.prod.api.81 {}\n../x\n\n"
        'svc.prod.api.80.0a {"tls": {"ca": 7}}\nsvc.prod.api.9090 {"http2": true}\n'
    )
    assert backend_containers(lines) == [
        ("svc.prod.api.80", 8080, False),
        ("svc.prod.api.9090", 9091, True),
    ]


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"ports": [HTTP | {"appProtocol": "kubernetes.io/h2c"}]}, [True]),
        ({"ports": [HTTP | {"appProtocol": "grpcs"}]}, [True]),
        ({"ports": [HTTP | {"protocol": "UDP"}]}, []),
    ],
)
def test_a_listed_port_is_served_only_with_a_protocol_that_the_agent_speaks(
    spec: dict[str, Any], expected: list[bool]
) -> None:
    assert [http2 for _, _, http2 in backend_containers("svc.prod.api.80 {}", **spec)] == expected


@pytest.mark.parametrize("grants", [[], ["prod=api"]])
def test_labels_are_refused_in_a_tenants_namespace(grants: list[str]) -> None:
    refused = service(grants=grants, of_tenants=["prod"])
    assert refused.labels is None
    assert "with an Ingress" in refused.problems[0]
    assert service(grants=grants, of_tenants=["staging"]).labels is not None


@pytest.mark.parametrize(("port", "is_served"), [(80, False), (30080, False), (8123, True)])
def test_an_external_name_cannot_lead_to_an_internal_class(port: int, is_served: bool) -> None:
    internal = {
        "metadata": {"uid": "1"},
        "spec": {"ports": [{"port": 80, "nodePort": 30080}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.8"}]}},
    }
    selector = PodSelector("n1", [ip_network("192.0.2.0/24")])
    selector.resolved = {"lan.test": ["192.0.2.8"]}
    selector.gateway_ports = set(exposed_ports(parse_spec(internal)))
    external = service(type="ExternalName", externalName="lan.test", ports=[{"port": port}])
    assert bool(selector.select([external], [], 0).containers) is is_served
