"""Follows the Docker guide with a real engine, and with local images in place of public ones."""

import json
import re
from dataclasses import replace

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import EXTERNAL_MARKS, Command, Guide, Operator, follow
from tests.support.paths import REPO
from tests.support.release.image import IMAGE, image_archive
from tests.support.services.docker_engine import APP_IMAGE, Engine, install_compose

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("crun", "busybox", "iptables", "dpkg")]

COMPOSE_FILE = "infra/docker/compose.yaml"


@pytest.fixture
def engine(operator: Operator) -> Engine:
    machine = operator["docker-1"]
    engine = Engine(machine, "docker", live_restore=False)
    engine.boot()
    machine.env["PATH"] = engine.run("echo $PATH")
    engine.run(f"mkdir -p .docker/cli-plugins && ln -s {install_compose()} .docker/cli-plugins/")
    engine.run(f"docker load --input {image_archive()} && docker tag {IMAGE} smartgw")
    engine.run(f"docker tag {APP_IMAGE} nginx:alpine && docker tag {APP_IMAGE} httpd:alpine")
    # The test engine creates no firewall rules, but the gateway must reach the CA.
    engine.run(
        "nft 'add table egress; add chain egress out { type nat hook postrouting priority 100; };"
        " add rule egress out oifname eth0 masquerade'"
    )
    return engine


def test_labeled_containers_are_served_over_https(operator: Operator, engine: Engine) -> None:
    with follow("apps/docker.md") as guide:
        run_with_compose(guide, operator, engine)
        engine.remove_containers()
        connect_to_a_gateway(guide, operator, engine)


def page_of(engine: Engine, container: str) -> str:
    """Return the text with which a container responds."""
    return engine.run(f"docker inspect -f '{{{{.Config.Hostname}}}}' {container}")


def use_test_ca(operator: Operator, init: str) -> None:
    """Make the Compose file's gateway order from Pebble instead of Let's Encrypt."""
    pebble = operator.internet.pebble
    gateway = {
        "command": f"{init} --acme-directory {pebble.directory} --acme-ca /ca.pem",
        "volumes": ["./ca.pem:/ca.pem:ro"],
    }
    override = json.dumps({"services": {"gateway": gateway}})
    operator.save("docker-1", "infra/docker/ca.pem", pebble.ca_file.read_text())
    operator.save("docker-1", "infra/docker/compose.override.yaml", override)


def run_with_compose(guide: Guide, operator: Operator, engine: Engine) -> None:
    compose = (REPO / COMPOSE_FILE).read_text()
    operator.save("docker-1", COMPOSE_FILE, compose)
    operator.save("docker-1", "infra/docker/.env", guide.file("infra/docker/.env"))
    operator.internet.add_record("*.apps.example.com", "A", engine.machine.address)
    init = " ".join(guide.file(COMPOSE_FILE).partition("command: >-")[2].split())
    assert f"{init.partition(' --agent-app')[0]} hostname:" in " ".join(compose.split())
    use_test_ca(operator, init)
    change_directory = guide.next("cd ").line

    def in_project(fragment: str) -> Command:
        command = guide.next(fragment)
        return replace(command, line=f"{change_directory} && {command.line}")

    operator.run(in_project("docker compose up"))
    operator.repeat(guide.next("curl"), page_of(engine, "smartgw-shop-1"))

    operator.save("docker-1", "wiki/compose.yaml", guide.file("~/wiki/compose.yaml"))
    operator.run(in_project("--scale"))
    request = guide.next("curl")
    for container in ("wiki-wiki-1", "wiki-wiki-2"):
        operator.repeat(request, page_of(engine, container))
    assert re.search(r"wiki-wiki-2 +healthy", operator.run(in_project("smartgw hosts")))

    without_samples = re.sub(r"(?s)\n  shop:.+?(?=\nnetworks:)", "", compose)
    operator.save("docker-1", COMPOSE_FILE, without_samples)
    operator.run(in_project("--remove-orphans"))
    assert "shop" not in engine.run("docker ps")
    operator.repeat(request, page_of(engine, "wiki-wiki-1"))

    for fragment in ("smartgw backup create", "gateway.backup", "backup.key"):
        operator.run(in_project(fragment))
    verified = engine.run("smartgw backup verify gateway.backup --backup-key backup.key")
    assert "only the backup key" in verified
    assert engine.run("stat -c %a backup.key") == "600"

    engine.run("sed -i s/nginx:/httpd:/ wiki/compose.yaml")
    operator.run(in_project("--no-recreate"))
    hosts = in_project("smartgw hosts")
    wait_until(lambda: len(re.findall(r"wiki-wiki-\d +healthy", operator.run(hosts))) == 4)
    images = engine.run("docker inspect -f '{{.Config.Image}}' wiki-wiki-1 wiki-wiki-3")
    assert images.split() == ["nginx:alpine", "httpd:alpine"]
    operator.run(guide.next("docker stop"))
    operator.run(guide.next("docker rm"))
    page = operator.run(request)
    assert any(page_of(engine, name) in page for name in ("wiki-wiki-3", "wiki-wiki-4"))

    hashed = operator.run(in_project("hash-password"), stdin="a-long-password\n").split()[-1]
    policy = "infra/docker/policies/staff.toml"
    operator.save("docker-1", policy, re.sub(r'\$scrypt[^"]+', hashed, guide.file(policy)))
    engine.run("sed -i '/smartgw.app:/a\\      smartgw.policy: staff' wiki/compose.yaml")
    operator.run(in_project("--scale"))
    operator.repeat(guide.next("curl"), "HTTP/2 401")


def connect_to_a_gateway(guide: Guide, operator: Operator, engine: Engine) -> None:
    operator.internet.add_record("*.apps.example.com", "A", operator["gw-1"].address, replace=True)
    operator.install()
    operator.run(guide.next("smartgw invite host"))
    start_agent = guide.next("--name smartgw-agent")
    operator.run(start_agent)
    start_shop = guide.next("--name shop-1")
    operator.run(start_shop)
    operator.repeat(guide.next("docker logs"), "https://shop.apps.example.com/")
    request = guide.next("curl")
    operator.repeat(request, page_of(engine, "shop-1"))

    operator.run(replace(start_shop, line=start_shop.line.replace("shop-1", "shop-2")))
    wait_until(lambda: re.search(r"shop-2 +healthy", operator.type("gw-1", "smartgw hosts")))
    operator.type("docker-1", "docker stop shop-1 && docker rm shop-1")
    assert page_of(engine, "shop-2") in operator.run(request)

    # A replacement agent needs no new token, and reaches containers on other networks too.
    engine.run("docker rm -f smartgw-agent && docker network create private")
    engine.start_container("blog", {"app": "blog"}, "--network private")
    operator.run(start_agent)
    operator.wait_until_served({"blog.apps.example.com": "blog"})
