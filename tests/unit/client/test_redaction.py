"""Errors never repeat the secrets that somebody has typed in the wrong place."""

from contextlib import suppress
from pathlib import Path

import pytest

from smartgw.base.redaction import hide_secrets
from smartgw.cli.main import main

SECRET = "hunter2Hunter2hunter2"
VALUES = [
    f"https://ann:{SECRET}@example.com/",
    f"https://{SECRET}@example.com",
    f"https://ann:a/b?c@{SECRET}@example.com",
    f"https:/ann:{SECRET}@example.com",
    f"https://ann:{SECRET}",
    f"nats://a:4222,nats://ann:{SECRET}",
    f"ann:{SECRET}@example.com",
    f"user:{SECRET}@127.0.0.1:80",
    f"http://example.com/?mail=a@example.com&key={SECRET}",
    f"htps://example.com/hooks/{SECRET}/send",
    f"ftp://nas/hook#token={SECRET}",
    f"ann:{SECRET.upper()}@NAS",
    "ann:HUNTERTWO@NAS",
    f"sgw_servicetoken_{SECRET}",
    f"smartgw-join:{SECRET}",
]


@pytest.mark.parametrize("value", VALUES)
@pytest.mark.parametrize(
    "command",
    ["version {}", "{}", "host 3000 --listen {}", "host 3000 --weight {}", "host 3000 --id {}/"],
)
def test_a_command_hides_a_misplaced_secret(
    command: str, value: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(command.format(value).split())
    errors = capsys.readouterr().err
    assert "error:" in errors
    assert "hunter" not in errors.lower()


@pytest.mark.parametrize("password", ["hunter2", "123456", "-Hunter2", "--hunter2!", "hunter 2"])
def test_a_surplus_argument_is_not_quoted(
    password: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["policies", "create", "team", "--user", "anna", password])
    errors = capsys.readouterr().err
    assert "too many arguments" in errors
    assert password not in errors


@pytest.mark.parametrize("argv", [["--password", "hunter2"], ["--password=hunter2"]])
def test_the_value_of_an_unknown_option_is_not_repeated(
    argv: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["version", *argv])
    errors = capsys.readouterr().err
    assert "--password" in errors
    assert "hunter2" not in errors


@pytest.mark.parametrize("value", VALUES)
@pytest.mark.parametrize("output", [(), ("--json",)])
def test_a_configuration_error_hides_a_misplaced_secret(
    value: str, output: tuple[str, ...], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "smartgw.toml"
    path.write_text(f'cluster = "{value}"\n[listen]\ninternal = "{value}"\n')
    with suppress(SystemExit):
        main(["config", "check", "--config", str(path), *output])
    printed = "".join(capsys.readouterr())
    assert "listen.internal" in printed
    assert "hunter2" not in printed


def test_the_rest_of_a_message_is_kept() -> None:
    message = "cannot use 'https://ann:my secret@example.com/a?b=c'; see the log"
    assert hide_secrets(message) == "cannot use 'https://...@example.com/a?...'; see the log"


@pytest.mark.parametrize(
    "text",
    [
        "cannot reach https://api.example.com:8443/api/v3/apps/shop: timed out",
        "did you mean http://[::1]:3000?",
        "use http://HOST:PORT or unix:///run/app.sock",
        "expected nats://host:port",
        "cannot use ['nats://a:4222', 'nats://b:4222'] or nats://a:4222,nats://b:4222",
        "the app at unix:/run/shop@blue/app.sock refuses connections",
        "use role:ROLE@ISSUER, or http://[USER:PASSWORD@]HOST:PORT",
        "role:invoker@https://id.example is not allowed",
        "'/shop/(?:a|b' is not a regular expression",
        "see: journalctl -u smartgw-host@shop-1.service",
        "run `smartgw tokens revoke user:anna@example.com`.",
        "set it to https://login.example.com/72f988bf-86f1-41af-91ab-2d7cd011db47/v2.0",
        "a join token starts with smartgw-join: and an API key with sgw_",
    ],
)
def test_ordinary_advice_is_unchanged(text: str) -> None:
    assert hide_secrets(text) == text
