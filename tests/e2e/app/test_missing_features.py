"""A gateway without one of its features either works, or names the feature when it starts."""

import sys
from collections.abc import Iterator

import pytest

from smartgw.app import feature_classes
from smartgw.cli.main import main
from tests.support.gateway import Cluster, Gateway
from tests.support.generations import exit_code

NEEDED = {
    "AppsFeature": "the gateway",
    "CertificatesFeature": "StatusFeature",
    "ChangesFeature": "the gateway",
    "ClustersFeature": "the gateway",
    "CredentialsFeature": "SignInFeature",
    "DistributionFeature": "CredentialsFeature",
    "DnsFeature": "DomainsFeature",
    "DomainsFeature": "ChangesFeature",
    "HostsFeature": "the gateway",
    "ModelsFeature": "the gateway",
    "ProbesFeature": "StatusFeature",
    "RolloutsFeature": "the gateway",
    "SignInFeature": "the gateway",
    "TenantsFeature": "the gateway",
    "TunnelsFeature": "DistributionFeature",
}
"""The features that cannot be removed alone, and the first that is reported to need each."""
OPTIONAL = [cls.__name__ for cls in feature_classes() if cls.__name__ not in NEEDED]
REJECTED_COMMANDS = {"GatewaysFeature": "status", "TrafficFeature": "apps"}
"""The commands that call an endpoint of an optional feature."""


class ReducedGateway(Gateway):
    """A gateway without one feature."""

    def __init__(self, cluster: Cluster, removed: str) -> None:
        super().__init__(cluster)
        self._removed = removed

    def command(self) -> list[str]:
        arguments = [self._removed, "serve", "--config", str(self.config)]
        return [sys.executable, "-m", "tests.support.reduced_gateway", *arguments]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    instance = Cluster()
    try:
        yield instance
    finally:
        instance.stop()


@pytest.mark.parametrize("removed", NEEDED)
def test_a_missing_dependency_is_named(cluster: Cluster, removed: str) -> None:
    gateway = ReducedGateway(cluster, removed)
    try:
        gateway.spawn()
        assert exit_code(gateway) == 1
        assert f"cannot start: {NEEDED[removed]} needs {removed}" in gateway.log()
        assert "Traceback" not in gateway.log()
    finally:
        gateway.stop()


@pytest.mark.parametrize("removed", OPTIONAL)
def test_an_app_is_served_without_an_optional_feature(
    cluster: Cluster, removed: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (gateway,) = cluster.start(ReducedGateway(cluster, removed))
    try:
        host = cluster.host()
        assert gateway.request(host.hostname).status == 200

        endpoint = f"http://127.0.0.1:{gateway.internal_port}"
        options = ["--endpoint", endpoint, "--token", gateway.operator_token()]
        for command in (["status"], ["apps", "show", host.app]):
            # The exit code also reflects the health of the gateway, which is not the subject here.
            main([*command, *options])
            output = capsys.readouterr()
            if REJECTED_COMMANDS.get(removed) == command[0]:
                assert "no API endpoint at /api/v3/" in output.err
            else:
                assert output.out
                assert not output.err
        for path in ("/api/v3/status", f"/api/v3/apps/{host.app}", "/metrics"):
            assert gateway.internal(path)[0] == 200
        assert "Traceback" not in gateway.log()
    finally:
        gateway.stop()
