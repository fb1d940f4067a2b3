"""The checks that run before a systemd service is installed."""

from pathlib import Path

import pytest

from smartgw.client import systemd
from smartgw.client.errors import CommandError


def test_a_service_must_be_able_to_read_the_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(systemd, "code_directories", lambda: {tmp_path})
    tmp_path.chmod(0o700)
    with pytest.raises(CommandError) as raised:
        systemd.check_code_readable("smartgw")
    assert f"chmod -R a+rX {tmp_path}" in str(raised.value)

    tmp_path.chmod(0o755)
    systemd.check_code_readable("smartgw")
