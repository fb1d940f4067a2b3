"""A gateway works without its optional features."""

import sys
from collections.abc import Iterator

import pytest

from smartgw.app import FEATURES
from smartgw.cli.main import main
from tests.support.gateways.features import CORE_FEATURES
from tests.support.gateways.gateway import Cluster, Gateway

OPTIONAL = [cls.__name__ for cls in FEATURES if cls.__name__ not in CORE_FEATURES]
NEEDED_BY_OTHERS = ("CertificatesFeature", "ExpiryFeature", "ProbesFeature")
"""The optional features that cannot be removed alone, because other optional ones receive them."""
REMOVALS = {name: [name] for name in OPTIONAL if name not in NEEDED_BY_OTHERS} | {"all": OPTIONAL}
REJECTED_COMMANDS = {"GatewaysFeature": "status", "TrafficFeature": "apps"}
"""The commands that call an endpoint of an optional feature."""


class ReducedGateway(Gateway):
    """A gateway without some features."""

    def __init__(self, cluster: Cluster, removed: list[str]) -> None:
        super().__init__(cluster)
        self._removed = ",".join(removed)

    def command(self) -> list[str]:
        arguments = [self._removed, "serve", "--config", str(self.config)]
        return [sys.executable, "-m", "tests.support.gateways.reduced_gateway", *arguments]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    instance = Cluster()
    try:
        yield instance
    finally:
        instance.stop()


@pytest.mark.parametrize("removed", REMOVALS.values(), ids=REMOVALS)
def test_an_app_is_served_without_optional_features(
    cluster: Cluster, removed: list[str], capsys: pytest.CaptureFixture[str]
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
            if command[0] in map(REJECTED_COMMANDS.get, removed):
                assert "no API endpoint at /api/v3/" in output.err
            else:
                assert output.out
                assert not output.err
        for path in ("/api/v3/status", f"/api/v3/apps/{host.app}", "/metrics"):
            assert gateway.internal(path)[0] == 200
        assert "Traceback" not in gateway.log()
    finally:
        gateway.stop()
