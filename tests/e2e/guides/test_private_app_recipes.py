"""Follows the guide to private apps."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow
from tests.support.services import git_server

pytestmark = [*MARKS, pytest.mark.needs("git", "rclone")]

PASSWORD = "open-sesame-1234"
SHOP = "https://shop.apps.example.com"


def with_variables(command: Command, **variables: str) -> Command:
    assignments = " ".join(f"{name}={value}" for name, value in variables.items())
    return replace(command, line=f"export {assignments}; {command.line}")


def expect(operator: Operator, arguments: str, status: int) -> None:
    operator.repeat(Command(f"curl -si {arguments}", "laptop"), f"HTTP/2 {status}")


def publish(operator: Operator, app: str) -> None:
    operator.type("gw-1", f"smartgw invite host --app {app} --policy shop")
    operator.type(f"{app}-1", "smartgw host 3000 --join TOKEN")
    expect(operator, f"https://{app}.apps.example.com/", 401)
    expect(operator, f"-u anna:{PASSWORD} https://{app}.apps.example.com/", 200)


def use_git(operator: Operator, guide: Guide) -> None:
    server, laptop = operator["code-1"], operator["laptop"]
    operator.save("code-1", "server.py", Path(git_server.__file__).read_text())
    server.run("git init --bare notes.git")
    server.start("exec python server.py").wait_for("Serving Git")
    publish(operator, "code")
    settings = {
        "user.name": "Anna",
        "user.email": "anna@example.com",
        "http.sslCAInfo": '"$SSL_CERT_FILE"',
        "credential.helper": f"'!echo username=anna; echo password={PASSWORD}; :'",
    }
    for name, value in settings.items():
        laptop.run(f"git config --global {name} {value}")
    for step in ("clone", "commit", "push"):
        operator.run(guide.next(step))
    assert "Try a push" in server.run("git -C notes.git log --all")


def use_webdav(operator: Operator, guide: Guide) -> None:
    server = operator["files-1"]
    serve = "mkdir data && exec rclone serve webdav data --addr 127.0.0.1:3000"
    server.start(serve).wait_for("started")
    publish(operator, "files")
    operator.save("laptop", "report.txt", "all is well")
    operator.run(with_variables(guide.next("rclone config"), PASSWORD=PASSWORD))
    operator.run(guide.next("rclone copy"))
    assert "all is well" in operator.run(guide.next("rclone cat"))
    assert "all is well" in server.run("cat data/reports/report.txt")


def test_people_and_programs_reach_a_private_app(operator: Operator) -> None:
    operator.install()
    app = operator.start_app("shop-1")
    operator["shop-1"].run("touch health manifest.json")
    with follow("access/private-apps.md") as guide:
        operator.run(guide.next("invite host"), f"{PASSWORD}\n")
        operator.run(guide.next("smartgw host"))
        operator.repeat(with_variables(guide.next("curl"), PASSWORD=PASSWORD), "HTTP/2 200")

        operator.run(guide.next("--user bo"), "second\n")
        expect(operator, f"-u bo:second {SHOP}/", 200)
        operator.run(guide.next("--remove-user bo"))
        expect(operator, f"-u bo:second {SHOP}/", 401)

        assert "/sign-in/link#sgl_" in operator.run(guide.next("links create"))
        assert "reviewers" in operator.run(guide.next("links list"))

        use_git(operator, guide)
        use_webdav(operator, guide)

        expect(operator, f"-d event=early {SHOP}/webhooks/payments", 401)
        operator.run(guide.next("--exempt /webhooks"))
        # The status comes from the app, which doesn't implement POST.
        operator.repeat(guide.next("event=paid"), "HTTP/2 501")
        app.wait_for("POST /webhooks/payments")

        operator.run(guide.next("--allow-key-group"))
        output = operator.run(guide.next("api-keys create"))
        assert "warning" not in output
        key = next(word for word in output.split() if word.startswith("sgw_"))
        operator.repeat(with_variables(guide.next("X-Api-Key"), KEY=key), "HTTP/2 200")
        expect(operator, f"{SHOP}/health", 401)

        expect(operator, f"{SHOP}/manifest.json", 401)
        operator.run(guide.next("--exempt /manifest.json"))
        operator.repeat(guide.next("manifest.json"), "HTTP/2 200")
        expect(operator, f"{SHOP}/", 401)
