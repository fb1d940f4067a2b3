"""Hosts keep serving after the only gateway in their token is gone."""

import json
import signal
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from smartgw_hosts.joining.token import JoinToken
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine
from tests.support.processes.servers import free_port


def invite(machine: InstalledMachine, app_id: str) -> str:
    code, output, errors = machine.run("invite", "host", "--app", app_id, "--json")
    assert code == 0, errors
    return str(json.loads(output)["join"])


def wait_for_hosts(machines: list[InstalledMachine], apps: set[str], version: str) -> None:
    def served(machine: InstalledMachine) -> set[str]:
        name = "{cluster}/{id}".format(**machine.api.get("/api/v3/status")["gateway"])
        rows = machine.api.get(f"/api/v3/hosts?gateway={name}")["hosts"]
        current = [row for row in rows if (row["state"], row["version"]) == ("healthy", version)]
        return {app for row in current for app in row["apps"]}

    wait_until(lambda: all(served(machine) >= apps for machine in machines), timeout=60)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_hosts_outlive_their_first_gateway_and_its_keys(tmp_path: Path) -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        first, *others = (
            stack.enter_context(InstalledMachine(folder, f"gw-{n}", address=f"127.0.0.{n}"))
            for n in (1, 2, 3)
        )
        app = stack.enter_context(closing(Upstream(serve)))
        first.init("--cluster", "east")
        options = {
            "tunnel": ["--force", "--join", invite(first, "tunnel")],
            "bus": [
                "--force",
                "--join",
                invite(first, "bus"),
                "--listen",
                f"127.0.0.1:{free_port()}",
            ],
            "steady": [
                "--force",
                "--join",
                invite(first, "steady"),
                "--listen",
                f"127.0.0.1:{free_port()}",
            ],
        }
        restarted = stack.enter_context(ExitStack())

        def start(owner: ExitStack, app_id: str, version: str) -> None:
            argv = (app.address, *options[app_id], "--app-version", version)
            owner.enter_context(host(*argv, XDG_STATE_HOME=str(tmp_path)))

        def restart(version: str) -> None:
            restarted.close()
            for app_id in ("tunnel", "bus"):
                start(restarted, app_id, version)

        start(stack, "steady", "1")
        restart("1")
        wait_for_hosts([first], set(options), "1")
        others[0].set_up("join", first.invite(), "--workers", "2")
        others[1].set_up("join", first.invite())
        wait_for_hosts(others, set(options), "1")
        urls = {f"https://{machine.address}:{machine.ports.https}" for machine in (first, *others)}
        assert urls <= set(JoinToken.parse(invite(first, "later")).urls)

        def stored_everywhere() -> bool:
            files = list(tmp_path.glob("smartgw/*.gateways"))
            return len(files) == 3 and all(
                urls <= set(json.loads(file.read_text())["learned"]) for file in files
            )

        wait_until(stored_everywhere)
        first.stop(signal.SIGKILL)
        restart("2")
        wait_for_hosts(others, {"tunnel", "bus"}, "2")

        old_keys = {machine.keys.ca for machine in others[0].membership.machines}
        old_keys.update(others[0].membership.clusters[0].keys)
        code, _, errors = others[0].run("gateways", "remove", "gw-1", "--force")
        assert code == 0, errors
        others[0].api.post("/api/v3/rotations", {"keys": ["machine-keys"], "force": False})

        def rotated() -> bool:
            membership = others[0].membership
            cluster_keys = {key for cluster in membership.clusters for key in cluster.keys}
            cas = {keys.ca for machine in membership.machines for keys in machine.trusted_keys}
            return not (cluster_keys | cas) & old_keys

        wait_until(rotated, timeout=180)
        restart("3")
        wait_for_hosts(others, {"tunnel", "bus"}, "3")
        wait_for_hosts(others, {"steady"}, "1")
