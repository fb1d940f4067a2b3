"""A rotation ends open invitations, and a rebuild ends sessions."""

import json
import socket
import ssl
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import count
from pathlib import Path
from subprocess import Popen
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, HTTPSHandler, ProxyHandler, Request, build_opener

import pytest

from smartgw.proxy.plugins.scrypt import hash_password
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.identity import PublicKey
from tests.support.apps.installed_shop import serves_shop, tunnel_host
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine

pytestmark = pytest.mark.slow


def _run(machine: InstalledMachine, *arguments: str) -> str:
    code, output, errors = machine.run(*arguments)
    assert code == 0, output + errors
    return output


def _back_up(machine: InstalledMachine, path: Path) -> None:
    wait_until(lambda: "backup" in dict(machine.membership.machines[0].progress))
    _run(machine, "backup", "create", str(path))


def test_a_rotation_ends_invitations_for_good_but_keeps_their_hosts(tmp_path: Path) -> None:
    numbers = count()
    with (
        InstalledMachine(tmp_path) as machine,
        closing(Upstream(serve)) as app,
        ExitStack() as hosts,
    ):

        def invite(*options: str) -> JoinToken:
            output = _run(machine, "invite", "host", "--app=shop", "--json", *options)
            return JoinToken.parse(json.loads(output)["join"])

        def start_host(name: str, token: JoinToken) -> Popen[str]:
            """Start a host with the cluster's current key, which anyone can look up."""
            pins = tuple(map(PublicKey.parse, machine.membership.clusters[0].keys))
            options = ("--force", "--id", name, "--join", replace(token, pins=pins).encode())
            state = str(tmp_path / name)
            return hosts.enter_context(host(app.address, *options, XDG_STATE_HOME=state))

        def assert_both_are_refused() -> None:
            for token, reason in ((unused, "no such host"), (partly_used, "has expired")):
                errors = start_host(f"thief-{next(numbers)}", token).stderr or ()
                outcome = next(line for line in errors if reason in line or " serves " in line)
                assert reason in outcome

        def healthy_hosts() -> object:
            return machine.api.get("/api/v3/apps/shop/host-presence")["healthy_hosts"]

        machine.init()
        machine.api.put("/api/v3/apps/shop", {"plain_http": True})
        unused = invite()
        partly_used = invite("--uses=2")
        fleet = invite("--ephemeral")
        start_host("laptop", partly_used)
        start_host("pod-1", fleet)
        wait_until(lambda: healthy_hosts() == 2)
        _back_up(machine, tmp_path / "backup")

        _run(machine, "gateways", "rotate", "cluster-key")
        for change in machine.api.get("/api/v3/changes")["changes"]:
            if unused.token_id in json.dumps(change):
                machine.run("rollback", str(change["generation"]), "--force")
        assert_both_are_refused()

        output = _run(machine, "backup", "restore", "--force", "--json", str(tmp_path / "backup"))
        assert not json.loads(output)["revived"]
        assert_both_are_refused()
        start_host("pod-2", fleet)
        wait_until(lambda: healthy_hosts() == 3)


class _Browser:
    def __init__(self, machine: InstalledMachine) -> None:
        self._port = machine.ports.https
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        handlers = ProxyHandler({}), HTTPSHandler(context=context), HTTPCookieProcessor()
        self._opener = build_opener(*handlers)
        self._opener.addheaders = [("Accept", "text/html")]

    def visit(self) -> str:
        """Return the URL at which a visit to the shop ends, or "" if it fails."""
        return self._open(Request(f"https://shop.{DOMAIN}:{self._port}/"))

    def _open(self, request: Request) -> str:
        try:
            with self._opener.open(request) as page:
                return str(page.url)
        except HTTPError as error:
            error.close()
        except OSError:
            pass
        return ""

    def sign_in(self) -> None:
        wait_until(self.visit)
        url = self.visit()
        assert "/sign-in/password" in url, "the visitor is still signed in"
        form = {"request": url.partition("request=")[2], "username": "anna", "password": "secret"}
        headers = {"Origin": url.partition("/sign-in")[0]}
        # This can end in an error page, because the app's host may still be reconnecting.
        self._open(Request(url, urlencode(form).encode(), headers))
        wait_until(lambda: self.visit().startswith("https://shop."))


def test_a_rebuild_ends_sessions_but_a_restore_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda _, *args, **kwargs: resolve("127.0.0.1", *args, **kwargs)
    )
    backup = tmp_path / "backup"
    with InstalledMachine(tmp_path, "old") as old, InstalledMachine(tmp_path, "new") as new:
        old.init()
        with tunnel_host(old, tmp_path / "host.seed"):
            wait_until(lambda: serves_shop(old))
            plugin = {"sign_in": {"users": {"anna": hash_password(b"secret", b"a" * 16)}}}
            old.api.put("/api/v3/apps/shop/rules?wait=30", {"plugins": [plugin]})
            first = _Browser(old)
            second = _Browser(old)
            first.sign_in()
            second.sign_in()
            _back_up(old, backup)
            old.stop()

            new.ports = old.ports
            new.api = old.api
            new.set_up("init", f"--restore={backup}", f"--backup-key={old.directory.backup_key}")
            first.sign_in()

            new.api.put("/api/v3/apps/blog", {})
            _run(new, "backup", "restore", "--force", str(backup))
            wait_until(lambda: first.visit().startswith("https://shop."))
            assert "/sign-in/password" in second.visit()
