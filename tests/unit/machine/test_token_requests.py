"""How new machines get gateway tokens through a store that others can read."""

import base64
from pathlib import Path

from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.sealing import seal
from smartgw.machine.init.container import TokenRequester
from smartgw.machine.supervisor.token_store import REQUEST, FileStore
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.identity import Identity


def answer(slot: Path, token: str) -> None:
    """Act as the running gateway."""
    if request := REQUEST.fullmatch(slot.read_text().strip()):
        invitation = Invitation(
            url=parse_address("https://gateway:8443"),
            pins=(Identity.from_seed(bytes(32)).public_key,),
            hostname="api.example.com",
            token=token,
        )
        slot.write_text(seal(request[1], invitation.encode().encode()))
        assert b"smartgw-gateway" not in base64.b64decode(slot.read_text())


def test_machines_that_start_together_each_get_their_own_token(tmp_path: Path) -> None:
    waiting = [TokenRequester(FileStore(tmp_path)) for _ in range(4)]
    tokens = set()
    for number in range(8):
        for machine in waiting.copy():
            if invitation := machine.poll():
                tokens.add(invitation.token)
                waiting.remove(machine)
        answer(tmp_path / "gateway", f"id.{number}")
    assert len(tokens) == 4
    assert not (tmp_path / "gateway").read_text().strip()


def test_a_token_for_a_stopped_machine_is_neither_readable_nor_in_the_way(tmp_path: Path) -> None:
    TokenRequester(FileStore(tmp_path)).poll()
    answer(tmp_path / "gateway", "id.abandoned")
    machine = TokenRequester(FileStore(tmp_path))
    assert not any(machine.poll() for _ in range(10))
    for token in ("id.first", "id.second"):
        answer(tmp_path / "gateway", token)
        assert {each.token for _ in range(10) if (each := machine.poll())} == {token}
