"""The files and decisions behind a change of address."""

import argparse
import socket
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import create_autospec

import pytest

from smartgw.client.client import ApiEndpoint
from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.membership import Membership
from smartgw.machine.cli import set_address
from smartgw.machine.cli.create import create_first_machine, new_installation
from smartgw.machine.cli.set_address import check_conflicts, with_new_addresses
from smartgw.machine.cli.setup import reject_changes
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.ports import check_listen_ports
from smartgw.machine.supervisor import address_change, config, dns_addresses, nat
from smartgw.machine.supervisor.address_change import GRACE_SECONDS, AddressFollower
from smartgw.machine.supervisor.plan import MachinePlan
from smartgw.machine.supervisor.steps import LocalMachine, SupervisedServices
from tests.support.processes.programs import run
from tests.support.processes.servers import free_port

OLD = "10.0.0.5"
NEW = "10.0.0.6"


class Rig:
    """A machine's directory and follower, with simulated interfaces and processes."""

    def __init__(self, folder: Path) -> None:
        self.directory = MachineDirectory(folder)
        plan = MachinePlan(id="gw-1", address=OLD, public_address=OLD)
        installation = new_installation("apps.test")
        self.membership = create_first_machine(self.directory, plan, installation, cluster="east")
        self.record = self.membership.machines[0]
        self.follower = AddressFollower(self.membership, self.record)
        self.services = create_autospec(SupervisedServices, instance=True)
        self.nats_has_moved = True
        self.interfaces = {OLD, NEW, "127.0.0.1", "127.0.0.2"}

    def set_address(self, address: str) -> None:
        MembershipOverrides(self.directory).set_addresses(
            with_new_addresses(self.record, address, None), recorded=OLD
        )

    def set_ports(self, http: int, https: int) -> None:
        changed = replace(self.record, ports=replace(self.record.ports, http=http, https=https))
        MembershipOverrides(self.directory).set_addresses(changed, recorded=OLD)

    def set_dns_port(self, port: int | None, **addresses: Any) -> None:
        changed = replace(self.record, ports=replace(self.record.ports, dns=port), **addresses)
        MembershipOverrides(self.directory).set_addresses(changed, recorded=OLD)

    def edit_config(self, old: str, new: str) -> None:
        self.directory.config.write_text(self.directory.config.read_text().replace(old, new))

    def run_command(self, **options: object) -> None:
        names = ("address", "public_address", "public_ipv6", "port", "peer", "force", "json")
        unset = dict.fromkeys(names)
        set_address.set_address(argparse.Namespace(dir=self.directory.root, **unset | options))

    def with_peer(self, address: str) -> Membership:
        peer = replace(self.record, id="gw-2", address=address, public_address=address)
        return replace(self.membership, machines=(self.record, peer))

    async def run_round(self, now: float = 0.0) -> dict[str, Any]:
        """Run a round, and return the content of smartgw.toml."""
        follower = self.follower
        follower.observe(self.directory, self.membership, now)
        machine = LocalMachine(
            directory=self.directory,
            membership=follower.membership,
            record=follower.record,
            services=self.services,
            api=ApiEndpoint("127.0.0.1:9"),
            address_lost=follower.lost,
        )
        await follower.reconcile(machine)
        return tomllib.loads(self.directory.config.read_text())


@pytest.fixture
def rig(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Rig:
    rig = Rig(tmp_path_factory.mktemp("m"))
    for module in (address_change, dns_addresses, nat, set_address):
        monkeypatch.setattr(module, "has_address", rig.interfaces.__contains__)
    monkeypatch.setattr(address_change, "is_address_current", lambda _: rig.nats_has_moved)
    return rig


@pytest.mark.parametrize("address", [NEW, "fd00::6", "gw.example", "127.0.0.1"])
async def test_every_generated_setting_follows_and_can_return(rig: Rig, address: str) -> None:
    before = await rig.run_round()
    rig.set_address(address)
    assert OLD not in str(await rig.run_round())
    assert rig.follower.in_use.address == address
    assert len(rig.services.method_calls) == 1, "the gateway is replaced or restarted"
    rig.set_address(OLD)
    assert await rig.run_round() == before


async def test_the_operators_edits_are_kept(rig: Rig) -> None:
    path = rig.directory.config
    text = path.read_text().replace(f'"https://{OLD}:443"', '"https://lb.example"  # mine')
    path.write_text(text.replace("server_names = [", 'server_names = [\n  "lb.example",\n'))
    rig.set_address(NEW)
    tunnels = (await rig.run_round())["tunnels"]
    assert tunnels == {"url": "https://lb.example", "server_names": [NEW, "lb.example"]}
    assert "# mine" in path.read_text()


async def test_new_ports_reach_the_settings_and_can_return(rig: Rig) -> None:
    rig.edit_config("0.0.0.0:443", f"{OLD}:443")
    before = await rig.run_round()
    rig.set_ports(8080, 4443)
    check_listen_ports(rig.directory)  # the change is pending
    after = await rig.run_round()
    assert after["listen"]["http"][0] == "0.0.0.0:8080"
    assert f"{OLD}:4443" in after["listen"]["https"]
    assert ":443'" not in str(after)
    assert after["tunnels"]["url"] == f"https://{OLD}:4443"
    assert rig.follower.in_use.ports.https == 4443
    rig.services.stop.assert_awaited_once()
    rig.set_ports(80, 443)
    returned = await rig.run_round()
    for settings in (before, returned):
        settings["listen"]["https"].sort()
    assert returned == before


def test_a_port_that_was_edited_in_the_file_is_rejected_until_the_fix_is_run(rig: Rig) -> None:
    with socket.create_server(("0.0.0.0", free_port())) as other_program:
        port = other_program.getsockname()[1]
        rig.edit_config(':443"', f':{port}"')
        with pytest.raises(CommandError, match="already in use"):
            rig.run_command(port=[("https", port)])
    for command in (
        ("config", "check", "--config", str(rig.directory.config)),
        ("run", "--dir", str(rig.directory.root)),
    ):
        code, output, errors = run(*command)
        assert code == 1
        assert f"set-address --port https={port}" in " ".join((output + errors).split())
    rig.run_command(port=[("https", port)])
    check_listen_ports(rig.directory)


@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        pytest.param({}, [OLD], id="one address"),
        pytest.param({"public_address": NEW}, [NEW, OLD], id="two interfaces"),
        pytest.param({"public_ipv6": "fd00::6"}, [OLD, "[fd00::6]"], id="IPv6"),
        pytest.param({"public_ipv6": "fd00::7"}, [OLD], id="missing IPv6"),
        pytest.param({"public_address": "203.0.113.7"}, [OLD, NEW], id="NAT and VPN"),
        pytest.param({"address": "gateway", "public_address": "gateway"}, [NEW], id="container"),
        pytest.param({"public_address": "127.0.0.1"}, ["127.0.0.1"], id="trial"),
    ],
)
async def test_dns_listens_where_queries_arrive(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, addresses: dict[str, str], expected: list[str]
) -> None:
    monkeypatch.setattr(dns_addresses, "default_address", lambda: NEW)
    rig.interfaces.add("fd00::6")
    rig.set_dns_port(53, **addresses)
    assert (await rig.run_round())["dns"]["listen"] == [f"{ip}:53" for ip in expected]


async def test_the_dns_port_is_enabled_changed_and_disabled_by_handovers(rig: Rig) -> None:
    before = await rig.run_round()
    assert "listen" not in before["dns"]
    for _ in range(2):
        rig.set_dns_port(53)
        assert await rig.run_round() == await rig.run_round()
        rig.edit_config(':53"', f':53", "{NEW}:53"')
        rig.set_dns_port(54)
        assert (await rig.run_round())["dns"]["listen"] == [f"{OLD}:54", f"{NEW}:54"]
        rig.set_dns_port(None)
        assert await rig.run_round() == before
    assert [call[0] for call in rig.services.method_calls] == ["replace_gateway"] * 6


async def test_a_missing_dns_address_is_bound_when_it_returns(rig: Rig) -> None:
    rig.set_dns_port(53)
    before = await rig.run_round()
    rig.interfaces.remove(OLD)
    assert (await rig.run_round())["dns"]["listen"] == []
    assert not rig.services.method_calls
    rig.interfaces.add(OLD)
    assert await rig.run_round() == before
    rig.services.replace_gateway.assert_awaited_once()


def test_a_dns_server_that_was_enabled_in_the_file_names_the_option(rig: Rig) -> None:
    rig.edit_config("[dns]", f'[dns]\nlisten = ["{OLD}:53"]')
    with pytest.raises(CommandError, match="set-address --port dns=53"):
        check_listen_ports(rig.directory)
    rig.set_dns_port(53)
    check_listen_ports(rig.directory)


def test_a_dns_port_that_is_taken_only_for_udp_is_refused(rig: Rig) -> None:
    rig.set_address("127.0.0.1")
    with socket.socket(type=socket.SOCK_DGRAM) as other_program:
        other_program.bind(("127.0.0.1", free_port()))
        with pytest.raises(CommandError, match="already in use"):
            rig.run_command(port=[("dns", other_program.getsockname()[1])])


def test_the_peer_port_cannot_be_edited_or_reused(rig: Rig) -> None:
    with pytest.raises(CommandError, match="https and peers are both 8443"):
        rig.run_command(port=[("https", 8443)])
    rig.edit_config(":8443", ":8444")
    with pytest.raises(CommandError, match="change it back to 8443"):
        check_listen_ports(rig.directory)


async def test_a_lost_address_is_replaced_by_loopback_until_it_returns(rig: Rig) -> None:
    before = await rig.run_round()
    rig.interfaces.remove(OLD)
    assert await rig.run_round(GRACE_SECONDS) == before
    assert (await rig.run_round(GRACE_SECONDS + 1))["nats"]["servers"] == ["tls://127.0.0.1:4222"]
    assert OLD in rig.follower.describe_change()["why"]

    rig.interfaces.add(OLD)
    rig.follower = AddressFollower(rig.membership, rig.record)  # a reboot
    assert await rig.run_round() == before
    assert not rig.follower.describe_change()


async def test_an_address_is_not_reported_before_the_gateway_uses_it(rig: Rig) -> None:
    await rig.run_round()
    rig.services.replace_gateway.return_value = False
    rig.set_address(NEW)
    rig.nats_has_moved = False
    await rig.run_round()
    assert not rig.services.method_calls
    rig.nats_has_moved = True
    with pytest.raises(CommandError, match="new address"):
        await rig.run_round()
    assert rig.follower.in_use.address == OLD


async def test_an_interrupted_edit_is_undone_when_the_address_returns(rig: Rig) -> None:
    before = await rig.run_round()
    update_config = config.update_config

    def update_and_lose_power(*arguments: Any) -> None:
        update_config(*arguments)
        raise OSError("power loss")

    rig.interfaces.remove(OLD)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(config, "update_config", update_and_lose_power)
        with pytest.raises(OSError, match="power loss"):
            await rig.run_round(GRACE_SECONDS + 1)
    rig.interfaces.add(OLD)
    rig.follower = AddressFollower(rig.membership, rig.record)
    assert await rig.run_round() == before


async def test_a_gateway_that_may_have_loaded_an_undone_change_is_replaced(rig: Rig) -> None:
    await rig.run_round()
    rig.nats_has_moved = False
    rig.set_address(NEW)
    await rig.run_round()
    rig.nats_has_moved = True
    rig.set_address(OLD)
    for _ in range(2):
        await rig.run_round()
    rig.services.replace_gateway.assert_awaited_once()


@pytest.mark.parametrize(
    ("default", "suggested"), [(NEW, NEW), ("8.8.8.8", "ADDRESS"), ("192.168.1.5", "ADDRESS")]
)
async def test_another_network_is_not_suggested_while_a_vpn_is_down(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, default: str, suggested: str
) -> None:
    monkeypatch.setattr(address_change, "default_address", lambda: default)
    rig.interfaces.remove(OLD)
    await rig.run_round()
    assert rig.follower.describe_change()["command"].endswith(f"--address {suggested}")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"address": "name-in-etc-hosts"}, "does not resolve"),
        ({"public_address": "127.0.0.1"}, "clients cannot reach"),
        ({"public_ipv6": "2001:db8::7"}, "not an address of this machine"),
        ({"address": NEW, "peer": [("gw-2", "10.0.1.3")], "force": True}, "address of gw-3"),
    ],
)
def test_a_mistake_that_would_cut_the_machine_off_changes_nothing(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, options: dict[str, object], error: str
) -> None:
    peers = (replace(rig.record, id=f"gw-{n}", address=f"10.0.1.{n}") for n in (2, 3))
    membership = replace(rig.membership, machines=(rig.record, *peers))
    rig.directory.save("gw-1", membership)
    rig.interfaces.add("fd00::6")
    monkeypatch.setattr(set_address, "resolve", lambda _: {"127.0.0.2"})
    with pytest.raises(CommandError, match=error):
        rig.run_command(**options)
    assert MembershipOverrides(rig.directory).with_addresses(membership) == membership


def test_nats_does_not_move_while_no_new_gateway_could_start(rig: Rig) -> None:
    rig.directory.config.write_text("mistyped = 1\n" + rig.directory.config.read_text())
    with pytest.raises(CommandError, match="mistyped"):
        rig.run_command(address=NEW)
    assert MembershipOverrides(rig.directory).with_addresses(rig.membership) == rig.membership


def test_a_repeated_command_still_names_the_dns_record(
    rig: Rig, capsys: pytest.CaptureFixture[str]
) -> None:
    rig.set_address(NEW)
    rig.run_command(address=NEW)
    output = capsys.readouterr().out
    assert f"Replace {OLD} in your DNS" in output
    assert f"ns.{rig.membership.installation.domain} does not follow" in output


def test_a_peers_own_report_ends_the_use_of_its_given_address(rig: Rig) -> None:
    MembershipOverrides(rig.directory).set_addresses(
        rig.with_peer("10.0.1.2").machines[1], recorded="10.0.1.1"
    )
    used = []
    for recorded in ("10.0.1.1", "10.0.1.3", "10.0.1.1"):
        rig.follower.observe(rig.directory, rig.with_peer(recorded), 0.0)
        used.append(rig.follower.membership.machines[1].address)
    assert used == ["10.0.1.2", "10.0.1.3", "10.0.1.1"]


def test_a_separate_public_address_does_not_follow_the_private_one(rig: Rig) -> None:
    behind_nat = replace(rig.record, public_address="203.0.113.7")
    assert with_new_addresses(behind_nat, NEW, None).public_address == "203.0.113.7"


@pytest.mark.parametrize(("address", "error"), [(NEW, "--peer gw-2="), ("127.0.0.1", "loopback")])
def test_an_address_that_a_peer_cannot_use_is_rejected(rig: Rig, address: str, error: str) -> None:
    with pytest.raises(CommandError, match=error):
        check_conflicts(rig.with_peer(NEW), replace(rig.record, address=address))


def test_repeating_the_setup_with_a_new_address_names_the_command(rig: Rig) -> None:
    with pytest.raises(CommandError, match=f"smartgw gateways set-address --address {NEW}"):
        reject_changes(rig.directory, {"--address": (NEW, OLD)})


def test_a_stopped_machine_accepts_only_its_own_addresses(rig: Rig) -> None:
    command = ("gateways", "set-address", "--dir", str(rig.directory.root), "--address")
    assert "when this machine starts" in run(*command, "127.0.0.2", "--force")[1]
    assert "not an address of this machine" in run(*command, "203.0.113.99", "--force")[2]
    assert (
        MembershipOverrides(rig.directory).with_addresses(rig.membership).machines[0].address
        == "127.0.0.2"
    )


@pytest.mark.parametrize(
    ("has_peer", "answering", "expected"),
    [
        pytest.param(False, {OLD, "203.0.113.7"}, "203.0.113.7", id="NAT"),
        pytest.param(False, {OLD}, None, id="CDN"),
        pytest.param(True, {OLD, "203.0.113.7"}, None, id="load balancer"),
    ],
)
def test_an_unknown_address_in_dns_is_reported_only_for_a_nat(
    rig: Rig,
    monkeypatch: pytest.MonkeyPatch,
    has_peer: bool,
    answering: set[str],
    expected: str | None,
) -> None:
    monkeypatch.setattr(nat, "resolve_wildcard", lambda _: {"203.0.113.7"})
    monkeypatch.setattr(nat, "answers_at", lambda _, __, address: address in answering)
    membership = rig.with_peer(NEW) if has_peer else rig.membership
    assert nat.changed_public_address(membership, rig.record) == expected
