"""An installation works again after the current code restores a release's backup."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw_hosts.joining.token import JoinToken
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine, static_site
from tests.support.release.golden import RELEASES, private_copy, running_host, status_of


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_hosts_credentials_and_configuration_survive(release: Path, tmp_path: Path) -> None:
    folder = private_copy(release, tmp_path)
    tokens = json.loads((folder / "tokens.json").read_text())
    with InstalledMachine(tmp_path) as machine, static_site(tmp_path) as url:
        machine.set_up(
            "init", f"--restore={folder}/backup", f"--backup-key={folder}/machine/backup.key"
        )
        new_url = f"https://{machine.address}:{machine.ports.https}"
        join = replace(JoinToken.parse(tokens["host"]), urls=(new_url,)).encode()
        with running_host(folder / "host", url, "--id=shop-1", "--join", join) as host:
            wait_until(
                lambda: status_of(machine, "shop", "/", tokens["api_key"]) == 200,
                description=lambda: host.errors,
            )
            assert status_of(machine, "shop", "/", "wrong") == 401
        assert status_of(machine, "api", "/api/v3/apps", tokens["api_token"]) == 200

        # These records hold encoded content, which decoding the record does not check.
        assert machine.api.get("/api/v3/apps/blog/rules")["routes"][0]["name"] == "testers"
        assert "compress" in machine.api.get("/api/v3/policies/web?tenant=acme")["plugins"][0]
        assert len(machine.api.get("/api/v3/rollouts")["rollouts"]) == 1
        assert "2001:db8::10" in machine.run("zones", "export", "example.test")[1]
