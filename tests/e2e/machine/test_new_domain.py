"""The domain that `smartgw init` was given can be replaced."""

from pathlib import Path

from smartgw.machine.supervisor.pinned import PinnedGateway
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine


def test_the_command_that_init_suggests_replaces_the_domain(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        before = machine.membership

        code, _, errors = machine.run("init", "--domain=new.test")
        assert code == 1
        assert f"already set up with --domain {DOMAIN}" in errors
        code, _, errors = machine.run(*errors.partition("run: smartgw")[2].split())
        assert code == 0, errors
        wait_until(lambda: machine.membership.installation.domain == "new.test")

        code, output, errors = machine.run("init", "--domain=new.test")
        assert code == 0, errors
        assert "*.new.test" in output
        assert DOMAIN not in output
        wait_until(lambda: "*.new.test" in str(machine.api.get("/api/v3/certificates")))

        # A machine that was down during the change still gets an answer.
        (record,) = before.machines
        assert PinnedGateway.of(before, record, record.cluster).state_of(record) == "active"
