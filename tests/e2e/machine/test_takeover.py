"""A smaller site takes over from three machines, which then come back."""

import json
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest

from smartgw.client.errors import CommandError
from smartgw.features.gateways.invitation import Invitation
from smartgw.machine.supervisor.start import wait_until_ready
from smartgw.machine.supervisor.systemd import LEFT_EXIT_CODE
from smartgw_hosts.ownership.clusters import owner
from tests.e2e.machine.test_membership import apps, kill_after, listed_clusters, post, states
from tests.e2e.machine.test_redundancy import wait_for_status
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

EAST = ("east-1", "east-2", "east-3")
REMOVE = ("gateways", "remove", *EAST)
SHOP = "/api/v3/apps/shop"


@contextmanager
def installation(folder: Path, *names: str) -> Iterator[list[InstalledMachine]]:
    """Set up machines, each in the cluster that its name starts with. East owns the app `shop`."""
    with ExitStack() as stack:
        first, *others = (
            stack.enter_context(InstalledMachine(folder, name, address=f"127.0.0.{number}"))
            for number, name in enumerate(names, 1)
        )
        first.init("--cluster", "east")
        token = first.invite("--uses", str(len(others)))
        for machine in others:
            machine.set_up("join", token, "--cluster", machine.id.partition("-")[0])
        first.api.put("/api/v3/apps/shop?wait=30", {"plain_http": True, "owner": "east"})
        yield [first, *others]


@contextmanager
def shop_host(machine: InstalledMachine) -> Iterator[None]:
    """Run the host `shop-CLUSTER` with a new invitation, and with its earlier key if it has one."""
    cluster = machine.id.partition("-")[0]
    output = machine.run("invite", "host", "--app", "shop", "--cluster", cluster, "--json")[1]
    options = ("--join", json.loads(output)["join"], "--id", f"shop-{cluster}")
    state = str(machine.directory.root.parent / f"host-{cluster}")
    with (
        closing(Upstream(serve)) as upstream,
        host(upstream.address, *options, XDG_STATE_HOME=state),
    ):
        wait_until(lambda: machine.api.get("/api/v3/apps/shop/host-presence")["healthy_hosts"])
        yield


def lose_east(machines: list[InstalledMachine], survivor: InstalledMachine) -> None:
    for machine in machines[: len(EAST)]:
        machine.stop(signal.SIGKILL)
    wait_for_status(survivor, f"smartgw {' '.join(REMOVE)}")


def take_over(survivor: InstalledMachine) -> str:
    """Remove east, and return what the command has announced."""
    code, _, errors = survivor.run(*REMOVE, "--yes")
    assert code == 0, errors
    return errors


def assert_stops(machine: InstalledMachine) -> None:
    assert machine.process is not None
    assert machine.process.wait(90) == LEFT_EXIT_CODE
    machine.stop()
    assert "ConnectionRefused" in str(post(machine))


def join_command(machine: InstalledMachine, token: str) -> list[str]:
    return ["join", token, "--yes", "--json", "--foreground", "--dir", str(machine.directory.root)]


def rejoin(machine: InstalledMachine, token: str) -> None:
    process = machine.spawn(*join_command(machine, token))
    assert process.stdout.readline(), process.errors
    record = machine.membership.machine(machine.id)
    assert record is not None
    assert record.cluster == machine.id.partition("-")[0]
    assert (record.address, record.ports) == (machine.address, machine.ports)


def test_one_machine_takes_over_from_three_despite_interruptions(tmp_path: Path) -> None:
    hashed = (name for n in count() if owner(name := f"a{n}", ("east", "west")) == "east")
    unpinned, later = next(hashed), next(hashed)
    with installation(tmp_path, *EAST, "west-1") as machines, shop_host(machines[-1]):
        *east, west = machines
        first = east[0]
        first.api.put(f"/api/v3/apps/{unpinned}?wait=30", {})
        with shop_host(first):
            wait_until(lambda: post(west) == 200)
            lose_east(machines, west)

            assert " ".join(REMOVE) in west.run("gateways", "remove", first.id)[2]
            code, _, errors = west.run(*REMOVE, "--json")
            assert (code, "add --yes" in errors) == (1, True), errors
            assert f"{unpinned} east -> west no standby shop east -> west These" in " ".join(
                errors.split()
            )
            assert "Promote the apps' databases" in errors
            assert not west.directory.removal_notices.exists()

            command = [*REMOVE, "--yes", "--dir", str(west.directory.root)]
            kill_after("smartgw.machine.overrides:MembershipOverrides:mark_removed", 1, command)
            kill_after("smartgw.machine.cli.survivor:Survivor:continue_alone", 1, command)
            wait_for_status(west, f"The removal of {', '.join(EAST)} has not finished")
            # A shorter directory would give apps new owners before they have been pinned.
            assert listed_clusters(west) == ["east", "west"]
            take_over(west)
            token = west.invite()
            assert west.run(*REMOVE)[0] == 0
            assert apps(west) == {"shop": "west", unpinned: "west"}
            wait_until(lambda: post(west) == 200)
            west.api.put(f"/api/v3/apps/{later}", {})

            # While east cannot reach west, it has a quorum of its own and takes writes.
            west.stop()
            for machine in east:
                machine.start()
            for machine in east:
                wait_until_ready(machine.directory)
            wait_until(lambda: post(first) == 200, 90)
            west.start()
            for machine in east:
                assert_stops(machine)
        wait_until_ready(west.directory)
        wait_until(lambda: not west.membership.rotating, 240)

        key = first.directory.machine_key.read_text()
        wrong = replace(Invitation.find(token), token="gateway-1.secret").encode()
        assert "token is invalid" in first.run("join", wrong, "--yes")[2]
        assert "add --yes" in first.run("join", token, "--json")[2]
        assert first.directory.machine_key.read_text() == key
        kill_after("shutil:rmtree", 1, join_command(first, token))
        kill_after("smartgw.machine.cli.rejoin:discard", 1, join_command(first, token))
        rejoin(first, token)
        assert first.directory.machine_key.read_text() != key
        assert first.directory.backup_key.exists()
        assert first.directory.former_config.exists()
        assert apps(west) == {"shop": "west", unpinned: "west", later: "west"}

        advice = "smartgw invite host --app shop --cluster east"
        wait_for_status(west, "need a new invitation", "shop-east", advice)
        with shop_host(first):
            wait_until(lambda: "need a new invitation" not in west.run("status")[1])


def test_a_second_survivor_joins_again(tmp_path: Path) -> None:
    with installation(tmp_path, *EAST, "west-1", "west-2") as machines, shop_host(machines[-2]):
        west, second = machines[-2:]
        key = west.directory.cluster_key.read_text()
        lose_east(machines, west)
        assert "a new invitation: west-2" in take_over(west)
        token = west.invite()
        wait_until(lambda: post(west) == 200)
        assert_stops(second)
        rejoin(second, token)
        assert states(west) == {"west-1": "active", "west-2": "active"}
        assert second.directory.cluster_key.read_text() != key
        wait_until(lambda: post(west) == post(second) == 200)
        assert not any(cluster.locked_out for cluster in west.membership.clusters)


def test_an_invitation_reunites_two_sites_that_have_both_taken_over(tmp_path: Path) -> None:
    with installation(tmp_path, "east-1", "west-1") as (east, west):
        key = east.directory.machine_key.read_text()
        assert east.run("join", west.invite(), "--yes")[0] == 0
        assert east.directory.machine_key.read_text() == key, "a member must keep its state"

        for survivor, lost in ((west, east), (east, west)):
            lost.stop(signal.SIGKILL)
            if survivor.process is None:
                survivor.start()
            wait_for_status(survivor, f"smartgw gateways remove {lost.id}")
            code, _, errors = survivor.run("gateways", "remove", lost.id, "--yes")
            assert code == 0, errors
        west.start()
        wait_until_ready(west.directory)
        assert (apps(east), apps(west)) == ({"shop": "east"}, {"shop": "west"})

        with InstalledMachine(tmp_path, east.id) as returned:
            returned.ports = east.ports
            rejoin(returned, west.invite())
            assert apps(east) == {"shop": "west"}


def label_at(machine: InstalledMachine) -> str:
    """Return the app's label as soon as the machine's gateway responds."""

    def read() -> str:
        with suppress(CommandError):
            return str(machine.api.get(SHOP)["label"])
        return ""

    wait_until(read, 90)
    return read()


def set_label(machine: InstalledMachine, label: str) -> None:
    def write() -> bool:
        return machine.api.request("PUT", f"{SHOP}?wait=30", {"label": label}).status < 300

    wait_until(write, 60, lambda: machine.run("status")[1])


def test_a_survivor_whose_replica_lags_takes_over_without_losing_changes(tmp_path: Path) -> None:
    with installation(tmp_path, "east-1", "west-1") as (east, west):
        store = west.directory.nats_stores
        shutil.copytree(store, tmp_path / "lagging")
        set_label(west, "latest")
        east.stop(signal.SIGKILL)
        west.stop()
        shutil.rmtree(store)
        (tmp_path / "lagging").rename(store)
        west.start()
        wait_for_status(west, "smartgw gateways remove east-1")

        code, _, errors = west.run("gateways", "remove", "east-1", "--yes")
        assert code == 0, errors
        assert label_at(west) == "latest"
        set_label(west, "later")
        wait_until(lambda: "NATS has lost data" not in west.run("status")[1])
