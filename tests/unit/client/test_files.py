"""Files and standard input on the command line."""

import pytest

from smartgw.client.errors import CommandError
from smartgw.client.files import read_source
from tests.support.cli.stdin import piped


@pytest.mark.parametrize("text", ['\n {"plugins": [{"a": 1}]}', "# office\n[[plugins]]\na = 1\n"])
def test_standard_input_is_json_or_toml(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", piped(text))
    assert read_source("-") == ({"plugins": [{"a": 1}]}, text)


def test_empty_standard_input_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """`kubectl exec` without `-i` must not clear an app's rules."""
    monkeypatch.setattr("sys.stdin", piped("\n"))
    with pytest.raises(CommandError):
        read_source("-")
