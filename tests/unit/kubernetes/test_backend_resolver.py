"""Which backends the controller lists for the agents, and which it refuses."""

from dataclasses import replace
from ipaddress import ip_network
from typing import Any

import pytest

from smartgw.kubernetes.backend_tls import TlsPolicies
from smartgw.kubernetes.backends import BackendResolver, connections
from smartgw.kubernetes.model import Backend, BackendOptions, TranslationSettings
from smartgw.kubernetes.objects import Objects
from smartgw.kubernetes.references import Invalid
from smartgw_hosts.containers.kubernetes.backends import Connection, encode_backends, parse_backends
from smartgw_hosts.containers.model import BackendTls
from tests.support.kubernetes.ingresses import Object, objects_of, service

POLICY = TranslationSettings(
    tenants={"rival": "rival"}, external_networks=(ip_network("10.0.0.0/24"),)
)


def tls_policy(name: str, section: str | None = None, **validation: Any) -> Object:
    spec = {
        "targetRefs": [{"group": "", "kind": "Service", "name": "api", "sectionName": section}],
        "validation": {"hostname": name, "wellKnownCACertificates": "System", **validation},
    }
    metadata = {"namespace": "shop", "name": name}
    return {"kind": "BackendTLSPolicy", "metadata": metadata, "spec": spec}


def resolve(*items: Object) -> Backend:
    """Resolve the Service shop/api for an Ingress that asks for unverified TLS."""
    objects = objects_of([service("api"), *items])
    objects = replace(objects, external_names={"far.test": ("10.1.0.1",)})
    options = BackendOptions(tls=BackendTls())
    return BackendResolver(objects, POLICY).resolve(("shop", "api"), 80, (), options)


def test_the_policy_for_a_port_wins_and_reaches_the_agents() -> None:
    names = [{"type": "URI", "uri": "spiffe://shop/api"}]
    backend = resolve(tls_policy("all"), tls_policy("port", "http", subjectAltNames=names))
    assert backend.tls == BackendTls("port", verify=True, alt_names=(("URI", names[0]["uri"]),))
    listed = connections([backend], {}, TlsPolicies(Objects()))
    assert parse_backends({"data": encode_backends(listed)}) == listed


@pytest.mark.parametrize(
    "policy",
    [
        tls_policy("a", "misspelled"),
        tls_policy("a" * 64),
        tls_policy("a", wellKnownCACertificates="example.test/other"),
        tls_policy("a", caCertificateRefs=[{"kind": "ConfigMap", "name": "missing"}]),
        tls_policy("a", caCertificateRefs=[{"kind": "Bundle", "name": "ca"}]),
    ],
)
def test_an_invalid_policy_closes_its_service(policy: Object) -> None:
    with pytest.raises(Invalid, match="BackendTLSPolicy shop/a"):
        resolve(policy)


def test_outdated_rules_keep_their_backend_only_while_it_violates_no_policy() -> None:
    backends = [Backend("shop", "api", 80, variant="0a", outdated=True)]
    listed = {"svc.shop.api.80.0a": Connection(tls=BackendTls())}
    assert connections(backends, listed, TlsPolicies(Objects())) == listed
    assert not connections(backends, {}, TlsPolicies(Objects()))
    assert not connections(backends, listed, TlsPolicies(objects_of([tls_policy("a")])))


@pytest.mark.parametrize(
    ("target", "cluster_ip", "error"),
    [
        ("db.shop.svc", "10.1.0.1", ""),
        ("db.data.svc.cluster.local.", "10.0.0.1", ""),
        ("db.data.svc", "10.1.0.1", "another namespace"),
        ("db.rival.svc", "10.0.0.1", "another tenant"),
        ("far.test", "", "10.1.0.1 is not on a node"),
    ],
)
def test_where_an_external_name_may_lead(target: str, cluster_ip: str, error: str) -> None:
    alias = service("api") | {"spec": {"type": "ExternalName", "externalName": target}}
    database = service("db", target.split(".")[1])
    database["spec"]["clusterIP"] = cluster_ip
    if error:
        with pytest.raises(Invalid, match=error):
            resolve(alias, database)
    else:
        assert resolve(alias, database).service == "db"


def test_a_namespace_cannot_fill_the_list_with_cas() -> None:
    resolver = BackendResolver(objects_of([service("api"), service("api", "b")]), POLICY)
    first, second = (BackendOptions(tls=BackendTls(ca=letter * 30_000)) for letter in "ab")
    resolver.resolve(("shop", "api"), 80, (), first)
    with pytest.raises(Invalid, match="use fewer CAs"):
        resolver.resolve(("shop", "api"), 80, (), second)
    resolver.resolve(("shop", "api"), 80, (), first)
    resolver.resolve(("b", "api"), 80, (), second)
