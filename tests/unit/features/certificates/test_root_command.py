"""`smartgw certs root` on a gateway that has yet to issue its first certificate."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from smartgw.cli.main import main
from smartgw.features.certificates import cli

PENDING = {"roots": {}, "roots_pending": True}


@pytest.mark.parametrize(
    ("answers", "seconds", "code", "text"),
    [
        ([PENDING, PENDING, {"roots": {"a.test": "PEM"}}], 60, 0, "PEM"),
        ([PENDING], 0, 1, "has not issued its first certificate yet"),
        ([{"roots": {}, "roots_pending": False}], 60, 1, "do not use the private CA"),
    ],
)
def test_it_waits_only_for_a_root_that_is_coming(monkeypatch, capsys, answers, seconds, code, text):
    api = SimpleNamespace(is_tenant=lambda: False, get=Mock(side_effect=answers))
    monkeypatch.setattr(cli, "connect", lambda args: api)
    monkeypatch.setattr(cli, "_ROOT_SECONDS", seconds)
    monkeypatch.setattr(cli, "_ROOT_POLL_SECONDS", 0)
    assert main(["certs", "root"]) == code
    assert text in "".join(capsys.readouterr())
