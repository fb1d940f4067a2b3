"""Follows the migration from ingress-nginx on a real node. ingress-nginx itself does not run."""

from time import time

import pytest
import yaml

from smartgw.kubernetes.load_balancers import service_name
from smartgw_certs.local import new_local_ca
from tests.support.guides.reader import Command, follow
from tests.support.kubernetes.cloud import LOAD_BALANCER, Cloud, run_cloud
from tests.support.kubernetes.objects import deployment, namespace, service

pytestmark = [pytest.mark.external, pytest.mark.timeout(900), pytest.mark.needs("pebble")]

HOSTNAME = "shop.example.com"
SHOP_RESPONSE = '{"pod": "shop-'


def create_existing_objects(cloud: Cloud) -> None:
    """Create the app, its Ingress, and the objects of ingress-nginx."""
    cloud.node.apply(namespace("prod"), deployment("prod", "shop"), service("prod", "shop", {}))
    ca = new_local_ca("existing CA", HOSTNAME, time())
    cloud.trust(ca.root)
    for name, content in zip(("tls.crt", "tls.key"), ca.sign([HOSTNAME], time()), strict=True):
        (cloud.node.folder / name).write_bytes(content)
    cloud.node.kubectl("-n prod create secret tls shop-tls --cert tls.crt --key tls.key")

    cloud.node.kubectl(
        f"-n prod create ingress shop --class nginx --rule {HOSTNAME}/*=shop:80,tls=shop-tls"
    )
    cloud.node.apply(namespace("ingress-nginx"))
    name = "ingress-nginx-controller"
    for command in (
        f"create deployment {name} --replicas 0 --image absent -- /nginx-ingress-controller",
        f"expose deployment {name} --type LoadBalancer --port 443",
    ):
        cloud.node.kubectl(f"-n ingress-nginx {command}")


def test_the_printed_values_serve_the_existing_ingress() -> None:
    with follow("kubernetes/migrate-from-ingress-nginx.md") as guide, run_cloud() as cloud:
        create_existing_objects(cloud)
        output = cloud.run(guide.next("import ingress"))
        report, values = output.split("# Values for the Helm chart")
        # The guide shows the report as a terminal wraps it.
        summary = report.partition("Differences from")[0]
        assert " ".join(summary.split()) in " ".join(guide.text.split())
        assert yaml.safe_load(values).items() <= yaml.safe_load(guide.file("smartgw.yaml")).items()

        cloud.save(guide, "smartgw.yaml")
        # The Kubernetes guide's test covers three gateways.
        class_service = service_name("smartgw", "", "nginx")
        cloud.install(guide.next("helm upgrade"), "replicas=1", service=class_service)
        cloud.run(guide.next("statefulset/smartgw"))
        cloud.run(guide.next("deployment/smartgw-controller"))
        cloud.repeat(guide.next("get ingress"), LOAD_BALANCER)
        assert "max-age=31536000" in cloud.repeat(guide.next("--connect-to"), SHOP_RESPONSE)
        cloud.repeat(Command("kubectl -n smartgw logs smartgw-0", machine=""), '"status":200')
