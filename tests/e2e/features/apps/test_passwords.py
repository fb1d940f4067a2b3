"""One option puts an app behind a password, and one command manages its users."""

import base64
import json
import os
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from smartgw.cli.main import main
from smartgw_hosts.joining.token import JoinToken
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.stdin import piped
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import BROWSER_DOMAIN, Gateway, wait_until
from tests.support.guides.walkthroughs import read
from tests.support.hosts.container_agent import container, scripted_agent

Cli = Callable[..., str]


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    with Federation(tmp_path_factory.mktemp("passwords"), ("c1", "c2")) as both:
        yield both


@pytest.fixture
def cli(
    clusters: Federation, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Cli:
    """Run a command and return its output. A command that succeeds must read all of `stdin`."""

    def run(command: str, stdin: str = "", code: int = 0) -> str:
        stream = piped(stdin)
        monkeypatch.setattr("sys.stdin", stream)
        endpoint = f"--endpoint=127.0.0.1:{clusters.gateways['c1'].internal_port}"
        assert main([*shlex.split(command), endpoint]) == code, capsys.readouterr()
        assert code or not stream.read()
        output = " ".join("".join(capsys.readouterr()).split())
        assert "$scrypt$" not in output or "show" in command
        return output

    return run


def status(gateway: Gateway, app: str, login: str = "") -> int:
    headers = [f"Authorization: Basic {base64.b64encode(login.encode()).decode()}"] if login else []
    return gateway.request(f"{app}.{BROWSER_DOMAIN}", "/", "GET", *headers).status


def test_the_documented_commands_manage_who_gets_in(clusters: Federation, cli: Cli) -> None:
    def expect(login: str, expected: int) -> None:
        gateways = clusters.gateways.values()
        wait_until(lambda: {status(entry, "shop", login) for entry in gateways} == {expected})

    from_notepad = "\ufeffsésame: 1\r\n"
    invitation = cli("invite host --app shop --cluster c1 --policy user:anna", from_notepad)
    assert 'App "shop" is private. Every request needs a password.' in invitation
    token = JoinToken.parse(invitation.split("--join ")[1].split()[0])
    with (
        closing(Upstream(serve)) as server,
        scripted_agent("shop-1", clusters.gateways["c1"], token=token.secret) as agent,
    ):
        agent.publish(container("a", "shop", server))
        expect("anna:sésame: 1", 200)
        expect("", 401)
        expect("anna:wrong", 401)

        attach = "apps set shop --policy user:anna"
        add = "policies set shop --user bo"
        page = read("access/private-apps.md")
        assert f"smartgw {attach}" in page
        assert f"smartgw {add}" in page
        assert "passwords are unchanged" in cli(attach)
        assert "Who can sign in: anna, bo" in cli(add, "first\n")
        expect("bo:first", 200)
        assert "Changed the password of bo" in cli(add, "second\n")
        expect("bo:first", 401)
        expect("anna:sésame: 1", 200)
        cli("policies set shop --remove-user anna")
        expect("anna:sésame: 1", 401)
        assert "has no user anna" in cli(attach, "again\n", code=1)
        assert "nobody could sign in" in cli("policies set shop --remove-user bo", code=1)
        expect("bo:second", 200)
        assert {request.header("authorization") for request in server.requests} == {""}


def test_the_advice_for_a_public_app_works(cli: Cli) -> None:
    cli("apps create blog --tenant acme")
    advice = cli("invite host --app blog").rpartition("smartgw ")[2]
    assert "policies set blog --tenant acme --user NAME" in cli(f"{advice} --wait", "secret\n")
    assert "access private: Every request needs a password." in cli("apps show blog")
    assert "is private" in cli("invite host --app blog --policy user:NAME")


@pytest.mark.parametrize(
    ("options", "stdin", "error"),
    [
        ("--app none --policy user:anna", "", "no password for anna"),
        ("--app none --policy anna", "secret\n", "is a person, pass --policy user:anna"),
        ("--app 'none*' --policy anna", "secret\n", "policy anna does not exist; correct"),
        ("--app none --app other --policy user:anna", "secret\n", "policies create POLICY --user"),
        ("--app 'none*' --policy user:anna", "secret\n", "policies create POLICY --user"),
    ],
)
def test_a_mistake_creates_nothing(cli: Cli, options: str, stdin: str, error: str) -> None:
    assert error in cli(f"invite host {options}", stdin, code=1)
    assert "none" not in cli("apps --json") + cli("policies")


@pytest.mark.parametrize(
    "command", ["policies set a --user anna:hunter2", "apps set a --policy user:anna:hunter2"]
)
def test_a_password_in_an_argument_is_rejected(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(command.split())
    errors = capsys.readouterr().err
    assert "prompt" in errors
    assert "hunter2" not in errors


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("apps set a --policy user:a,b", "without commas"),
        ("apps set a --policy none", "none is not a policy"),
        ("apps set a --policy user:a --policy user:b", "pass --policy once"),
        ("invite host --app a --policy a --policy b", "pass --policy once"),
        ("init --policy a --policy b", "pass --policy once"),
        ("host 3000 --policy a --key a.seed", "cannot be used with"),
    ],
)
def test_an_unclear_policy_is_rejected(
    command: str, error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(command.split())
    assert error in capsys.readouterr().err


@pytest.mark.parametrize("command", ["apps set kept", "invite host --app kept"])
def test_a_refused_command_leaves_no_policy(cli: Cli, command: str) -> None:
    bundle = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}
    if "kept" not in cli("apps"):
        cli("policies create office -f -", json.dumps(bundle))
        cli("apps create kept --policy office")
    assert "Created" not in cli(f"{command} --policy user:anna", "secret\n", code=1)
    assert "kept" not in cli("policies")


def test_a_mistyped_user_is_refused(cli: Cli) -> None:
    assert "pass --policy user:anna" in cli("apps create notes --policy anna", code=1)
    cli("apps create notes --policy user:anna", "secret\n")
    refusal = cli("policies set notes --user Anna", "other\n", code=1)
    assert '"anna" and "Anna" differ only in case' in refusal
    assert "sign in: Anna" in cli("policies set notes --user Anna --remove-user anna", "other\n")


def test_sign_in_goes_after_filters_and_before_responses(cli: Cli) -> None:
    office, page = {"ip_filter": {"allow": ["192.0.2.0/24"]}}, {"respond": {"status": 200}}
    cli("policies create page -f -", json.dumps({"plugins": [office, page, office]}))
    output = cli("policies set page --user anna --user bo", "one\na-long-enough-password\n")
    assert output.count("short password") == 1
    first, sign_in, *rest = json.loads(cli("policies show page --json"))["plugins"]
    assert (first, rest) == (office, [page, office])
    assert list(sign_in["sign_in"]["users"]) == ["anna", "bo"]
    assert "does not contain" in cli("policies set page --remove-user typo", code=1)


def test_a_policy_switches_between_passwords_and_a_provider(cli: Cli) -> None:
    cli("config set oidc.issuer=https://id.invalid oidc.client_id=gateway --wait")
    cli("policies create team --user anna --exempt /hooks", "secret\n")
    for option, stdin, admitted in (
        ("--allow-domain example.com", "", "everyone at example.com"),
        ("--user bo", "secret\n", "bo"),
    ):
        command = f"policies set team {option}"
        removal = cli(command, code=1).partition("to switch, add: ")[2]
        assert f"Who can sign in: {admitted}" in cli(f"{command} {removal}", stdin)
    (entry,) = json.loads(cli("policies show team --json"))["plugins"]
    assert (list(entry["sign_in"]), entry["sign_in"]["exempt"]) == (["users", "exempt"], ["/hooks"])


def test_other_options_keep_the_session_length(cli: Cli) -> None:
    cli("policies create brief --user anna", "secret\n")
    assert "session_seconds: 604800" in cli("policies set brief --session-length 7d")
    cli("policies set brief --user bo --exempt /hooks", "secret\n")
    assert '"session_seconds": 604800' in cli("policies show brief")
    assert "only to passwords" in cli(
        "policies create sso --allow-domain example.com --session-length 7d", code=1
    )


def test_the_advice_for_a_new_key_works(clusters: Federation, cli: Cli) -> None:
    cli("apps create wiki --policy user:anna --wait", "secret\n")
    output = cli("api-keys create monitor --app wiki")
    assert "app wiki rejects this key" in output
    (key,) = re.findall(r"sgw_\w+", output)

    def key_status() -> int:
        gateway = clusters.gateways["c1"]
        return gateway.request(f"wiki.{BROWSER_DOMAIN}", "/", "GET", f"X-Api-Key: {key}").status

    wait_until(lambda: key_status() == 403)
    for command in re.findall(r"run: smartgw (.*?group \w+)", output):
        cli(command)
    wait_until(lambda: key_status() == 503)  # The app has no host.
    assert "--group scripts" in cli("api-keys create other --app wiki")
    assert "warning" not in cli("api-keys create third --app wiki --group scripts")


@pytest.mark.parametrize(("repeated", "code"), [("secret", 0), ("typo", 1)])
def test_a_terminal_prompts_twice(
    monkeypatch: pytest.MonkeyPatch, repeated: str, code: int
) -> None:
    answers = iter(["secret", repeated])
    monkeypatch.setattr("getpass.getpass", lambda prompt: next(answers))
    controller, terminal = os.openpty()
    with open(controller), open(terminal) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        assert main(["secrets", "hash-password"]) == code
