"""Tests how the embedded servers are found."""

from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from smartgw.base.os.programs import find_nats_server, find_valkey


@pytest.mark.parametrize(
    ("find", "variable"),
    [(find_nats_server, "SMARTGW_NATS_SERVER"), (find_valkey, "SMARTGW_VALKEY_SERVER")],
)
def test_a_chosen_server_is_never_replaced_by_another(
    tmp_path: Path, find: Callable[[Mapping[str, str]], str], variable: str
) -> None:
    program = tmp_path / "server"
    for unusable in (str(program), str(tmp_path), "sh"):
        with pytest.raises(FileNotFoundError, match=f"set {variable} to the absolute path"):
            find({variable: unusable})
    program.touch(0o755)
    assert find({variable: str(program)}) == str(program)
