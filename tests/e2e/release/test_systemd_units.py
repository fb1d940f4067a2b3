"""The gateway and the sidecar work with only the system calls that their systemd units allow."""

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from smartgw.client.systemd import unit_file
from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Config, Gateway, Sidecar
from tests.support.gateways.generations import Successor, exit_code, restore, signal_and_wait
from tests.support.paths import REPO
from tests.support.processes.servers import Nats
from tests.support.state.state_stores import BUCKET

REQUESTS = 200


def filtered_command(unit: Path, argv: Sequence[str]) -> list[str]:
    """Wrap a command so that it runs under a unit's filter."""
    return [sys.executable, "-m", "tests.support.processes.syscall_filter", str(unit), *argv]


class UnitGateway(Gateway):
    """A gateway restricted by the filter of smartgw@.service."""

    def command(self) -> list[str]:
        return filtered_command(REPO / "infra/systemd/smartgw@.service", super().command())


class UnitSuccessor(UnitGateway, Successor):
    """The next generation, in a unit of its own."""


class UnitSidecar(Sidecar):
    """A sidecar restricted by the filter of the unit that `smartgw host --install` writes."""

    def command(self) -> list[str]:
        command, unit = super().command(), self.folder / "host.service"
        unit.write_text(
            unit_file(comment="", description="", command=command, user="root", settings="")
        )
        return filtered_command(unit, command)


@pytest.mark.slow
@pytest.mark.needs("systemd-analyze")
def test_upgrade_rollback_and_restore_under_the_filters() -> None:
    with ExitStack() as stack:
        nats = stack.enter_context(Nats(jetstream=True))
        cluster, upstream = Cluster(nats=nats), Upstream(serve)
        stack.callback(upstream.close)
        stack.callback(cluster.stop)
        handover = str(nats.folder / "handover.sock")
        settings: Config = {
            "processes": {"workers": 2, "shutdown_delay": 0, "handover_socket": handover},
            "state": {"bucket": BUCKET, "dir": str(nats.folder / "state")},
        }
        gateways = [*cluster.start(UnitGateway(cluster, settings))]
        port = int(upstream.address.rpartition(":")[2])
        app = cluster.new_app()
        sidecar = UnitSidecar(cluster, cluster.new_host_id(), [app], port, raw=False)
        stack.enter_context(sidecar)
        gateways[0].internal(f"/api/v3/apps/{app}", "PUT", {"limit": 600_000})
        for _ in range(2):
            gateways.append(stack.enter_context(UnitSuccessor(gateways[-1])))
            assert exit_code(gateways[-2]) == 0
        last = gateways[-1]
        restore([last], f"/api/v3/apps/{app}")
        answers = [last.request(f"{app}.{BASE_DOMAIN}").status for _ in range(REQUESTS)]
        assert set(answers) == {200}
        assert signal_and_wait(sidecar) == 0
        assert signal_and_wait(last) == 0
        for server in (*gateways, sidecar):
            assert "not permitted" not in server.log()
