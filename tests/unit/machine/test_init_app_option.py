"""`smartgw init --app` rejects invalid values before it creates anything."""

from pathlib import Path

import pytest

from smartgw.cli.main import main

URL = "http://127.0.0.1:3000"


@pytest.mark.parametrize(
    ("apps", "message"),
    [
        (["shop"], "expected NAME=URL"),
        ([f"../shop={URL}"], "expected NAME=URL"),
        ([f"shop.example.org={URL}"], "NAME,HOSTNAME=URL"),
        (["shop=https://127.0.0.1:3000"], "must be an http:// URL"),
        ([f"api={URL}"], "the gateway itself uses api.example.com"),
        ([f"shop,example.com={URL}"], "--domain apps.example.com"),
        ([f"shop={URL}", f"shop={URL}"], "shop is given 2 times"),
        ([f"a,example.org={URL}", f"b,EXAMPLE.org={URL}"], "example.org is given 2 times"),
    ],
)
def test_invalid_apps_are_rejected(
    apps: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(
            ["init", "--domain=example.com", f"--dir={tmp_path}", *(f"--app={app}" for app in apps)]
        )
    assert message in " ".join(capsys.readouterr().err.split())
    assert not list(tmp_path.iterdir())
