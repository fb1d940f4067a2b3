"""`smartgw join` on a path that silently drops large packets."""

from pathlib import Path

import pytest

from smartgw.machine.supervisor.pinned import PinnedGateway
from tests.support.machines.installation import InstalledMachine
from tests.support.machines.narrow_path import FAR_IPV4, NEAR_IPV4, narrow_path, run_ip
from tests.support.processes.programs import run

pytestmark = pytest.mark.slow


def test_join_changes_nothing_and_gives_a_remedy_that_works(tmp_path: Path) -> None:
    near, far = narrow_path()
    with far.inside(), InstalledMachine(tmp_path, address=FAR_IPV4) as first:
        first.init()
        token = first.invite()
        with near.inside(), InstalledMachine(tmp_path, "gw-2", address=NEAR_IPV4) as second:
            code, _, errors = run("join", token, *second.options)
            assert code == 1
            assert "ip link set dev INTERFACE mtu 1280" in errors
            assert not second.directory.root.exists()
            (record,) = first.membership.machines

            # Now only the responses are too large.
            run_ip(near, f"route add {FAR_IPV4} dev eth0 mtu 1280 advmss 1460")
            gateway = PinnedGateway.of(first.membership, record, record.cluster)
            assert gateway.path_drops_large_packets()
            run_ip(near, f"route delete {FAR_IPV4}")

            run_ip(near, "link set dev eth0 mtu 1280")
            assert second.set_up("join", token)["machine"] == "gw-2"
