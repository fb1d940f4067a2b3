"""Follows the Kubernetes guide on a real node."""

import pytest

from tests.support.guides.reader import documented_commands, follow
from tests.support.guides.walkthroughs import section
from tests.support.kubernetes.cloud import LOAD_BALANCER, run_cloud

pytestmark = [pytest.mark.external, pytest.mark.timeout(900), pytest.mark.needs("pebble")]


def test_a_deployment_is_served_over_https() -> None:
    with follow("kubernetes/install.md") as guide, run_cloud() as cloud:
        cloud.save(guide, "smartgw.yaml")
        cloud.install(guide.next("helm install"))
        cloud.run(guide.next("statefulset/smartgw"))
        cloud.run(guide.next("daemonset/smartgw-agent"))

        assert LOAD_BALANCER in cloud.run(guide.next("get service"))
        cloud.add_record("*.apps.example.com", LOAD_BALANCER)
        cloud.run(guide.next("backup.key"))
        cloud.run(guide.next("chmod"))
        assert (cloud.node.folder / "backup.key").read_text()

        cloud.save(guide, "shop.yaml")
        cloud.run(guide.next("kubectl apply"))
        cloud.run(guide.next("deployment/shop"))
        curl = guide.next("curl")
        first, second = cloud.node.get("pods --namespace prod")["items"]
        for pod in (first, second):
            cloud.repeat(curl, pod["metadata"]["name"])
        cloud.repeat(guide.next("smartgw status"), "3 of 3 up")

        hashed = cloud.type(f"echo long-password | {guide.next('hash-password').line}").split()[-1]
        with (cloud.node.folder / "smartgw.yaml").open("a") as values:
            values.write(guide.file("smartgw.yaml", 1).replace("HASH", hashed))
        cloud.type(f"{guide.next('helm upgrade').line} --reuse-values")  # keeps the test's CA
        cloud.type("sed -i '/smartgw.app:/a\\    smartgw.policy: staff' shop.yaml")
        cloud.run(guide.next("kubectl apply"))
        cloud.repeat(guide.next("curl"), "HTTP/2 401")  # not a number in the progress meter

        for command in documented_commands(section("kubernetes/install.md", "### Take a backup")):
            cloud.run(command)
        verified = cloud.type("smartgw backup verify monday.backup --backup-key backup.key")
        assert "only the backup key" in verified
