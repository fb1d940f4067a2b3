"""`smartgw init --token-store`, the command for a gateway in a container."""

import json
import signal
import stat
from pathlib import Path

import pytest

from smartgw.features.gateways.local.status import read_status
from smartgw.features.gateways.records import NO_DOMAIN
from smartgw.proxy.plugins.scrypt import SALT_BYTES, hash_password
from smartgw_hosts.joining.token import JoinToken
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine

pytestmark = pytest.mark.slow


def read_token(store: Path) -> JoinToken:
    wait_until((store / "agent").exists)
    return JoinToken.parse((store / "agent").read_text())


def read_settings(machine: InstalledMachine) -> dict[str, object]:
    return {item["key"]: item["value"] for item in machine.api.get("/api/v3/settings")["settings"]}


def test_the_agent_token_stays_valid(tmp_path: Path) -> None:
    """It survives a restart, and follows new patterns, new keys and a revocation."""
    store = tmp_path / "tokens"
    store.mkdir()
    # The name does not resolve, which must not matter to the machine itself.
    with InstalledMachine(tmp_path, address="gateway.invalid") as machine:

        def listed() -> list[tuple[str, list[str], list[str]]]:
            tokens = machine.api.get("/api/v3/join-tokens")["tokens"]
            return [(token["token_id"], token["apps"], token["hostnames"]) for token in tokens]

        machine.init("--token-store", str(store))
        first = read_token(store)
        assert first.urls == (f"https://gateway.invalid:{machine.ports.https}",)
        assert stat.S_IMODE((store / "agent").stat().st_mode) == 0o640
        assert listed() == [(first.token_id, ["*"], [])]

        machine.stop()
        request = f"requested {'A' * 43}="
        (store / "gateway").write_text(request)
        patterns = ("--agent-app", "shop-*", "--agent-hostname", "*.shop.example")
        machine.init("--token-store", str(store), *patterns)
        wait_until(lambda: read_token(store).apps == ("shop-*",))
        assert read_token(store).secret == first.secret
        assert listed() == [(first.token_id, ["shop-*"], ["*.shop.example"])]

        code, _, errors = machine.run("gateways", "rotate", "cluster-key")
        assert code == 0, errors
        wait_until(lambda: first.pins[0] not in read_token(store).pins)
        assert read_token(store).secret == first.secret

        machine.api.delete(f"/api/v3/join-tokens/{first.token_id}")
        wait_until(lambda: read_token(store).secret != first.secret)
        assert [entry[0] for entry in listed()] == [read_token(store).token_id]
        assert (store / "gateway").read_text() == request, "only --auto-join issues tokens"


def test_a_first_machine_that_lost_its_disk_joins_again(tmp_path: Path) -> None:
    """Machines that share a store form one installation, and never a second."""
    store = tmp_path / "tokens"
    store.mkdir()
    options = ("--token-store", str(store), "--auto-join")
    with (
        InstalledMachine(tmp_path, "old-0") as first,
        InstalledMachine(tmp_path, "new-0") as replacement,
    ):
        first.init(*options)
        token = read_token(store)
        replacement.init(*options)
        wait_until(lambda: len(first.membership.active) == 2, timeout=120)
        assert replacement.membership.installation.id == first.membership.installation.id
        assert not (store / "gateway").read_text().strip()
        wait_until(lambda: len(read_token(store).urls) == 2)
        assert read_token(store).secret == token.secret


def test_only_changed_set_options_are_applied(tmp_path: Path) -> None:
    """Editing a container's command takes effect, and a restart undoes nothing."""
    store = tmp_path / "tokens"
    store.mkdir()
    keys = ("rate_limits.requests", "limits.headers", "timeouts.keepalive", "acme.directories")
    options = (f"--token-store={store}", "--acme-directory=local")
    with InstalledMachine(tmp_path) as machine:

        def restart(*pairs: str) -> list[object]:
            machine.stop()
            machine.init(*options, *(f"--set={pair}" for pair in pairs))
            values = read_settings(machine)
            return [values[key] for key in keys]

        assert restart("rate_limits.requests=10", "limits.headers=50") == [10, 50, 75, ["local"]]
        assert machine.run("config", "set", "limits.headers=60")[0] == 0
        values = restart("limits.headers=50", "timeouts.keepalive=30", "acme.directories=[]")
        assert values == [6000, 60, 30, []]
        assert restart("limits.headers=70") == [6000, 70, 75, ["local"]]


def test_policy_files_are_stored_when_they_change_and_never_open_an_app(tmp_path: Path) -> None:
    store = tmp_path / "tokens"
    folder = tmp_path / "policies"
    store.mkdir()
    folder.mkdir()
    options = (f"--token-store={store}", f"--policy-dir={folder}")
    hashed = hash_password(b"password", bytes(SALT_BYTES))
    staff = [{"basic_auth": {"users": {"anna": hashed}}}]
    unguarded = [{"headers": {"request": {"remove": ["Authorization"]}}}]
    office = '[[plugins]]\nip_filter = {{ allow = ["{}"] }}\n'
    (folder / "acme.office.toml").write_text(office.format("192.0.2.0/24"))
    (folder / "staff.json").write_text(json.dumps({"plugins": staff}))
    (folder / "broken.toml").write_text(f'[[plugins]]\nbasic_auth.users.bo = "x{hashed}"\n')
    with InstalledMachine(tmp_path) as machine:

        def stored() -> dict[str, object]:
            policies = machine.api.get("/api/v3/policies")["policies"]
            return {f"{item['tenant']}/{item['name']}": item["plugins"] for item in policies}

        def errors() -> str:
            status = read_status(machine.directory)
            assert status is not None
            return status.describe_errors()

        machine.init(*options)
        wait_until(lambda: "broken.toml: " in errors(), description=errors)
        assert stored().keys() == {"acme/office", "default/staff"}
        machine.api.put("/api/v3/apps/wiki", {"policy": "staff"})

        (folder / "broken.toml").unlink()
        (folder / "staff.json").write_text(json.dumps({"plugins": unguarded}))
        (folder / "acme.office.toml").write_text(office.format("10.0.0.0/8"))
        wait_until(lambda: "smartgw policies set staff" in errors(), description=errors)
        wait_until(lambda: "10.0.0.0/8" in str(stored()["acme/office"]))
        assert stored()["default/staff"] == staff
        assert machine.process is not None
        logs = [path.read_text() for path in machine.directory.logs.iterdir()]
        assert hashed.rpartition("$")[2] not in "".join([machine.process.errors, *logs])

        machine.api.put("/api/v3/policies/office?tenant=acme", {"plugins": staff})
        machine.stop(signal.SIGINT)
        (folder / "staff.json").rename(folder / "renamed.json")
        machine.init(*options)
        expected = {"acme/office": staff, "default/staff": staff, "default/renamed": unguarded}
        wait_until(lambda: stored() == expected, description=stored)


def test_a_second_cluster_has_its_own_tokens_and_applies_its_options(tmp_path: Path) -> None:
    """Only a new machine with the right domain uses `--join-file`."""
    store = tmp_path / "tokens"
    store.mkdir()
    token = tmp_path / "join"
    options = (f"--token-store={store}", "--auto-join", f"--join-file={token}")
    with (
        InstalledMachine(tmp_path, "east-0") as east,
        InstalledMachine(tmp_path, "west-0") as west,
    ):
        east.init()
        token.write_text(east.invite())
        mistyped = west.spawn("init", "--domain=other.test", *options, *west.options)
        wait_until(lambda: "use the same domain" in mistyped.errors)
        west.stop()

        west.init(*options, "--cluster=west", "--controller-token", "--set=limits.headers=50")
        wait_until((store / "controller").exists, timeout=120)
        assert read_token(store).cluster == "west"
        assert read_settings(east)["limits.headers"] == 50
        assert "cannot join another" in east.run("init", "--domain=apps.test", *options)[2]


def test_a_domain_is_added_to_the_placeholder_without_removing_others(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init(f"--domain={NO_DOMAIN}")
        assert machine.run("config", "set", f"base_domains={NO_DOMAIN},other.test")[0] == 0
        for _ in range(2):
            machine.stop(signal.SIGINT)
            machine.init("--domain=added.test")
            values = read_settings(machine)
            assert values["base_domains"] == ["added.test", NO_DOMAIN, "other.test"]
            assert values["hostnames"] == ["api.added.test", f"api.{NO_DOMAIN}"]


def test_a_changed_domain_option_replaces_the_domain(tmp_path: Path) -> None:
    """An unchanged option does not undo `config set`."""
    store = tmp_path / "tokens"
    store.mkdir()
    with InstalledMachine(tmp_path) as machine:

        def restart(domain: str) -> str:
            machine.stop(signal.SIGINT)
            return str(machine.init(f"--domain={domain}", f"--token-store={store}")["domain"])

        restart("apps.localhost")
        assert machine.run("config", "set", "base_domains+=other.test")[0] == 0
        assert restart("real.test") == "real.test"
        values = read_settings(machine)
        assert values["base_domains"] == ["real.test", "other.test"]
        assert values["hostnames"] == ["api.real.test"]

        assert machine.run("config", "set", "base_domains=x.test", "hostnames=api.x.test")[0] == 0
        assert restart("real.test") == "x.test"


def test_clusters_join_without_a_domain_and_keep_the_first_one_added(tmp_path: Path) -> None:
    """A second cluster's different domain is served too, but does not become the default."""
    store = tmp_path / "tokens"
    store.mkdir()
    token = tmp_path / "join"
    options = (f"--token-store={store}", "--auto-join", f"--join-file={token}", "--cluster=west")
    with (
        InstalledMachine(tmp_path, "east-0") as east,
        InstalledMachine(tmp_path, "west-0") as west,
    ):
        east.init(f"--domain={NO_DOMAIN}")
        token.write_text(east.invite())
        west.init(f"--domain={NO_DOMAIN}", *options)
        wait_until((store / "agent").exists, timeout=120)
        assert read_token(store).cluster == "west"
        assert west.membership.installation.id == east.membership.installation.id

        east.stop(signal.SIGINT)
        east.init("--domain=first.test")
        west.stop(signal.SIGINT)
        west.init("--domain=second.test", *options)
        domains = ["first.test", "second.test", NO_DOMAIN]
        assert read_settings(west)["base_domains"] == domains
        assert read_settings(west)["hostnames"] == [f"api.{domain}" for domain in domains]
