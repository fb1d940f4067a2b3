"""The Helm chart on a real node, with the image built from this checkout.

The tests share one release and run in order.
"""

import base64
import json
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace

import pytest

from smartgw_hosts.joining.token import JoinToken
from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes.chart import AGENTS, CHART, GATEWAYS, Release, prepare_release
from tests.support.kubernetes.node import TIMEOUT
from tests.support.kubernetes.objects import deployment, namespace, service

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def release() -> Iterator[Release]:
    with prepare_release() as release:
        labeled = service("prod", "shop", {"smartgw.app": "shop"})
        release.node.apply(namespace("prod"), deployment("prod", "shop"), labeled)
        release.deploy()
        release.trust_built_in_ca()
        yield release


def test_one_command_serves_a_labeled_service_over_https(release: Release) -> None:
    release.wait_until_served("shop--prod")
    for pod in release.pods("--selector app.kubernetes.io/instance=gw"):
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0
    assert "smartgw-join:" not in release.helm("get", "all", "gw")


def test_service_accounts_cannot_read_other_secrets(release: Release) -> None:
    for account, secret in (("gw-agent", "gw-gateway"), ("gw", "sh.helm.release.v1.gw.v1")):
        with pytest.raises(AssertionError, match="Forbidden"):
            release.node.kubectl(
                f"get secret {secret} --as system:serviceaccount:default:{account}"
            )


def test_an_upgrade_that_would_stop_the_gateways_is_rejected(release: Release) -> None:
    with pytest.raises(AssertionError, match="of an installation cannot be changed"):
        release.helm("upgrade", "gw", CHART, "--reuse-values", "--set=settings.cluster=other")


def test_an_upgrade_adds_gateways_and_grants(release: Release) -> None:
    release.deploy("replicas=3", "agent.namespaces.prod={shop}")
    release.wait_for_machines(3)
    release.wait_until_served("shop")
    assert not release.node.get("secret gw-gateway")["data"]["token"]


def test_replacing_gateways_and_agents_fails_no_request(release: Release) -> None:
    address = release.node.get("service gw")["spec"]["clusterIP"]
    before = {pod["metadata"]["uid"] for pod in release.pods("")}
    values = ("settings.processes.shutdown_delay=3", "agent.resources.requests.cpu=10m")
    served: Counter[bool] = Counter()
    with ThreadPoolExecutor() as pool:
        upgrade = pool.submit(release.deploy, *values)
        while not wait([upgrade], timeout=0.1).done:
            served[bool(release.fetch("shop", address))] += 1
        upgrade.result()
    print(f"{served[True]} requests were served during the upgrade")
    assert list(served) == [True], served
    wait_until(lambda: before.isdisjoint(pod["metadata"]["uid"] for pod in release.pods("")))


def test_the_installation_survives_new_addresses_for_all_gateways(release: Release) -> None:
    before = {pod["status"]["podIP"] for pod in release.pods(GATEWAYS)}
    release.restart_gateways()
    release.wait_for_machines(3)
    assert before.isdisjoint(pod["status"]["podIP"] for pod in release.pods(GATEWAYS))
    release.wait_until_served("shop")


def test_agents_that_cannot_connect_do_not_replace_working_agents(release: Release) -> None:
    stored = release.node.get("secret gw-agent")["data"]["token"]
    token = JoinToken.parse(base64.b64decode(stored).decode())
    wrong = replace(token, secret="join-unknown.c2VjcmV0").encode()
    release.node.kubectl(f"create secret generic wrong --from-literal token={wrong}")
    release.helm("upgrade", "gw", CHART, "--reuse-values", "--set=agent.tokenSecret=wrong")
    wait_until(lambda: "not_enrolled" in release.logs(), timeout=TIMEOUT, description=release.logs)
    ready = [pod["status"]["containerStatuses"][0]["ready"] for pod in release.pods(AGENTS)]
    assert sorted(ready) == [False, True]
    release.helm("rollback", "gw")
    release.node.kubectl("delete secret wrong")
    release.wait_until_served("shop")


def test_agents_follow_a_replaced_token(release: Release) -> None:
    """The kubelet updates the token's file, and the running agent joins again."""
    tokens = json.loads(release.smartgw("tokens list --kind join --json"))["tokens"]
    (token,) = (token for token in tokens if token["role"] == "host")
    release.smartgw(f"tokens revoke {token['token_id']}")
    wait_until(lambda: "contains a new token" in release.logs(), timeout=TIMEOUT)
    release.wait_until_served("shop")


def test_a_gateway_can_be_removed(release: Release) -> None:
    release.deploy("replicas=2")
    wait_until(lambda: len(release.pods(GATEWAYS)) == 2, timeout=TIMEOUT)
    wait_until(lambda: "down: gw-2" in release.status(), timeout=TIMEOUT)
    release.smartgw("gateways remove gw-2")
    release.wait_for_machines(2)
    release.wait_until_served("shop")


def test_a_new_release_continues_with_the_volumes(release: Release) -> None:
    """The Secrets are deleted with the release, but the apps and the built-in CA remain."""
    release.helm("uninstall", "gw")
    wait_until(lambda: not release.pods(""), timeout=TIMEOUT)
    assert not release.node.get("secrets")["items"]
    release.deploy("replicas=2")
    release.wait_until_served("shop--prod")
    assert "probe" in release.smartgw("apps")
