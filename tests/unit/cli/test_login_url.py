"""Tests what `smartgw login` says about a URL that it cannot use."""

import pytest

from smartgw.cli.main import main


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("https://bob:hunter2@api.example.com", "credentials do not belong in the URL"),
        ("bob:hunter2/x@api.example.com", "credentials do not belong in the URL"),
        ("https://api.example.com/hunter2", "expected a URL without a path"),
    ],
)
def test_the_error_names_the_mistake(
    url: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["login", url])
    errors = capsys.readouterr().err
    assert message in errors
    assert "hunter2" not in errors
