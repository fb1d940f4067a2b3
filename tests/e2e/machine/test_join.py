"""`smartgw invite gateway` and the checks of `join`, `leave` and `remove`."""

import json
import socket
import time
from collections.abc import Iterator
from dataclasses import replace
from importlib.metadata import version
from typing import Any

import pytest

from smartgw.client.errors import CommandError
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.join_api import MAX_FAILURES
from smartgw.features.gateways.records import MACHINE_CODEC
from smartgw.machine.supervisor.pinned import PinnedGateway, UnknownToken
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.ownership.clusters import owner
from smartgw_hosts.protocol.addresses import parse_address
from tests.support.gateways.gateway import identity_of, wait_until
from tests.support.machines.installation import InstalledMachine
from tests.support.processes.programs import run
from tests.support.processes.servers import free_port


@pytest.fixture(scope="module")
def first(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    with InstalledMachine(tmp_path_factory.mktemp("m")) as machine:
        machine.init("--cluster", "east")
        yield machine


@pytest.fixture
def second(first: InstalledMachine) -> Iterator[InstalledMachine]:
    """A machine that fails to join, which must change nothing on either side."""
    with InstalledMachine(first.directory.root.parent, "gw-2", address="127.0.0.2") as machine:
        yield machine
        assert not machine.directory.root.exists()
    assert [
        row["gateway"] for row in first.api.get("/api/v3/gateways")["gateways"] if row["machine"]
    ] == ["gw-1"]
    tokens = first.api.get("/api/v3/join-tokens")["tokens"]
    assert not any(token["machines"] for token in tokens)


@pytest.fixture(scope="module")
def token(first: InstalledMachine) -> str:
    return first.invite()


def refusal(machine: InstalledMachine, token: str, *args: str) -> str:
    code, output, errors = run("join", token, *machine.options, *args)
    assert (code, output) == (1, ""), errors
    assert token not in errors
    return errors


def check(text: str, first: InstalledMachine, **changes: Any) -> None:
    """Send the check of a machine on whose ports nothing listens."""
    invitation = Invitation.find(text)
    machine = replace(first.membership.machines[0], id="gw-9", address="127.0.0.9")
    body = {
        "token": invitation.token,
        "version": version("smart-gateway"),
        "time": time.time(),
        "machine": MACHINE_CODEC.dump(machine),
        "probe": "0" * 32,
    }
    gateway = PinnedGateway.of(first.membership, first.membership.machines[0], "main")
    gateway.post("/api/v3/join/check", body | changes)


@pytest.mark.smoke
def test_token_is_listed_stored_as_a_hash_and_revocable(
    first: InstalledMachine, second: InstalledMachine
) -> None:
    code, output, notes = first.run("invite", "gateway", "--uses", "3")
    assert code == 0
    assert "as powerful as root" in notes
    assert len(output.splitlines()) == 1
    token_id, _, secret = Invitation.find(output).token.partition(".")
    assert any(token_id in line and "0/3" in line for line in first.run("tokens")[1].split("\n"))
    stored = [path.read_bytes() for path in first.directory.root.rglob("*") if path.is_file()]
    assert any(token_id.encode() in content for content in stored)
    assert not any(secret.encode() in content for content in stored)

    assert first.run("tokens", "revoke", token_id)[0] == 0
    file = first.directory.root.parent / "token.txt"
    file.write_text(output)
    assert "has been revoked" in refusal(second, f"--token-file={file}")


def test_an_unknown_token_is_told_apart_from_other_refusals(
    first: InstalledMachine, token: str
) -> None:
    with pytest.raises(UnknownToken):
        check(token, first, token="gateway-0.unknown")


def test_expired_token(first: InstalledMachine, second: InstalledMachine) -> None:
    token = first.invite("--expires", "1s")
    expires = time.time() + 1
    wait_until(lambda: time.time() > expires)
    assert "has expired. Create a new token" in refusal(second, token)


def test_host_and_gateway_tokens_are_not_interchangeable(
    first: InstalledMachine, second: InstalledMachine, token: str
) -> None:
    host_token = json.loads(first.run("invite", "host", "--app", "shop", "--json")[1])["join"]
    assert "this is a host token" in refusal(second, host_token)
    disguised = replace(Invitation.find(token), token=JoinToken.parse(host_token).secret)
    assert "token is invalid" in refusal(second, disguised.encode())
    code, _, errors = run("host", "http://127.0.0.1:1", "--join", token)
    assert code != 0
    assert "`smartgw join`" in errors


def test_truncated_token(second: InstalledMachine, token: str) -> None:
    assert "copy the complete token" in refusal(second, token[:-20])


def test_gateway_with_another_key(second: InstalledMachine, token: str) -> None:
    forged = replace(Invitation.find(token), pins=(identity_of("other").public_key,))
    assert "so nothing was sent" in refusal(second, forged.encode())


def test_unreachable_gateway(second: InstalledMachine, token: str) -> None:
    port = free_port()
    moved = replace(Invitation.find(token), url=parse_address(f"https://127.0.0.1:{port}"))
    assert f"firewall allows TCP port {port}" in refusal(second, moved.encode())


def test_taken_port(second: InstalledMachine, token: str) -> None:
    with socket.create_server((second.address, second.ports.nats_routes)):
        assert "choose another port with --port nats_routes=N" in refusal(second, token)


def test_duplicate_id(second: InstalledMachine, token: str) -> None:
    assert "Choose another name with --id" in refusal(second, token, "--id", "gw-1")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({}, "cannot connect back to this machine at 127.0.0.9"),
        (
            {"version": "0.0.1", "machine": {"unknown": 1}},
            "has Smart Gateway 0.0.1.*Install version",
        ),
        ({"time": 1.0}, "clock is [0-9]+ s behind.*timedatectl"),
    ],
    ids=["unreachable machine", "version", "clock"],
)
def test_gateway_checks_the_machine(
    first: InstalledMachine, second: InstalledMachine, token: str, changes: Any, message: str
) -> None:
    with pytest.raises(CommandError, match=message):
        check(token, first, **changes)


def test_new_cluster_needs_a_decision_about_apps(
    first: InstalledMachine, second: InstalledMachine, token: str
) -> None:
    apps = [f"app-{number}" for number in range(8)]
    for app in apps:
        first.api.put(f"/api/v3/apps/{app}", {})
    errors = refusal(second, token, "--cluster", "west")
    moving = {app for app in apps if owner(app, ("east", "west")) == "west"}
    assert moving
    assert {app for app in apps if f"{app}: east -> west" in errors} == moving
    assert "--pin" in errors
    assert "--rebalance" in errors


def test_last_machine_cannot_leave_or_be_removed(first: InstalledMachine) -> None:
    code, _, errors = first.run("gateways", "leave")
    assert code == 1
    assert "last machine" in errors
    assert first.run("gateways", "remove", "gw-1")[0] == 1
    assert "gw-1" not in first.run("gateways", "remove", "gw-9")[1]
    row = first.run("gateways")[1].splitlines()[1]
    assert {"gw-1", "east", "127.0.0.1", "active"} <= set(row.split())
    wait_until(lambda: first.api.request("GET", "/readyz").status == 200)


def test_guessing_is_rate_limited(first: InstalledMachine, token: str) -> None:
    """This test comes last, because it blocks the address from which the tests connect."""
    with pytest.raises(CommandError, match="cannot connect back"):
        check(token, first)
    token_id = Invitation.find(token).token.partition(".")[0]
    for guess in range(MAX_FAILURES):
        with pytest.raises(CommandError, match="token is invalid"):
            check(token, first, token=f"{token_id}.{guess}")
    with pytest.raises(CommandError, match="Too many invalid tokens"):
        check(token, first)
