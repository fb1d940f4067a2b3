"""`smartgw.service` under a real systemd. The tests share one gateway and run in order."""

from collections.abc import Iterator

import pytest

from smartgw.base.os.programs import find_nats_server, find_valkey
from tests.support.gateways.gateway import wait_until
from tests.support.guides.guide_packages import install_package
from tests.support.guides.guide_shell import run_failing
from tests.support.guides.reader import EXTERNAL_MARKS, Command, Operator, new_operator
from tests.support.machines.internet import COMMAND_TIMEOUT, SystemdMachine
from tests.support.paths import REPO

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze")]

CONFIG = "/var/lib/smartgw/smartgw.toml"
REQUEST = "curl -sS --max-time 30 http://127.0.0.1/"
PAGES = {"shop.apps.example.com": "shop-1"}


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    with new_operator(tmp_path_factory.mktemp("net")) as operator:
        yield operator


@pytest.fixture(scope="module")
def gateway(operator: Operator) -> SystemdMachine:
    machine = operator.internet.add_systemd_machine("gw-1")
    install_package(operator, "gw-1")
    operator.install()
    operator.connect_app("shop", "shop-1")
    return machine


def fail(operator: Operator, line: str) -> str:
    """Run a command that must fail on the gateway, and return its output as one line."""
    return " ".join(run_failing(operator, Command(line, "gw-1")).split())


def journal(gateway: SystemdMachine) -> str:
    return gateway.run("journalctl --sync && journalctl --output cat --unit 'smartgw*'")


def test_an_invalid_file_fails_a_reload_and_a_restart(
    operator: Operator, gateway: SystemdMachine
) -> None:
    supervisor = gateway.show("smartgw", "MainPID")
    gateway.run(f"cp {CONFIG} good.toml && echo 'oops = 1' >> {CONFIG}")
    fail(operator, "systemctl reload smartgw")
    assert "oops" in journal(gateway)
    assert gateway.show("smartgw", "MainPID") == supervisor
    gateway.run(REQUEST)
    gateway.run(f"kill -HUP {supervisor}")  # bypasses the check, so the gateway reports a problem
    advice = "sudo systemctl reload smartgw"
    wait_until(lambda: advice in gateway.run("smartgw status --json || true"))

    fail(operator, "systemctl restart smartgw")
    assert gateway.show("smartgw", "ActiveState") != "active"
    assert "oops" in fail(operator, "smartgw upgrade")
    assert "oops" in fail(operator, "smartgw status")
    assert "run: smartgw status" in fail(operator, "smartgw apps")

    gateway.run(f"cp good.toml {CONFIG} && systemctl restart smartgw && {REQUEST}")
    gateway.run("systemctl reload smartgw")
    log = gateway.disk / "smartgw/logs/gateway.log"
    wait_until(lambda: "configuration reloaded" in log.read_text())


def test_the_service_keeps_the_servers_that_the_operator_chose(gateway: SystemdMachine) -> None:
    gateway.run(f"install -D -t /opt/own {find_nats_server()} {find_valkey()}")
    gateway.run(
        "SMARTGW_NATS_SERVER=/opt/own/nats-server SMARTGW_VALKEY_SERVER=/opt/own/valkey-server "
        "smartgw run --install"
    )
    gateway.run("smartgw upgrade && systemctl restart smartgw")
    chosen = {"/opt/own/nats-server", "/opt/own/valkey-server"}
    wait_until(lambda: chosen <= set(gateway.run("readlink /proc/*/exe || true").split()))


def test_a_start_fails_until_the_port_is_free(operator: Operator, gateway: SystemdMachine) -> None:
    gateway.run("systemctl stop smartgw")
    gateway.start("echo $$ > app.pid && exec python -m http.server 80").wait_for("Serving HTTP")
    fail(operator, "systemctl start smartgw")
    assert "in use" in journal(gateway)
    operator.stop_app("gw-1")
    operator.wait_until_served(PAGES)


def test_the_service_starts_without_its_address(
    operator: Operator, gateway: SystemdMachine
) -> None:
    original = gateway.address
    gateway.change_address("10.18.0.101")
    gateway.run(f"systemctl restart smartgw && systemctl reload smartgw && {REQUEST}")
    gateway.run("smartgw backup create --from-gateway meanwhile.backup")
    for address in (gateway.address, original):
        gateway.change_address(address)
        assert "is now at" in gateway.run(f"smartgw gateways set-address --address {address}")
    assert gateway.run("find /var/lib/smartgw/managed /var/lib/smartgw/data -user root") == ""
    operator.wait_until_served(PAGES)


@pytest.mark.parametrize("state", ["stopped", "failing"])
def test_a_version_that_cannot_start_is_rolled_back(
    operator: Operator, gateway: SystemdMachine, state: str
) -> None:
    install_package(operator, "gw-1", f"/opt/{state}")
    gateway.run(f"smartgw upgrade && rm /opt/{state}/lib/*/site-packages/checkout.pth")
    fail(operator, "systemctl restart smartgw")
    if state == "stopped":
        gateway.run("systemctl stop smartgw")
    gateway.run("ln -sf /opt/smartgw/bin/smartgw /usr/local/bin/")
    gateway.run(f"/opt/smartgw/bin/smartgw upgrade && {REQUEST}")
    assert "/opt/smartgw/bin/" in gateway.show("smartgw", "ExecStart")


def test_hung_servers_are_restarted(operator: Operator, gateway: SystemdMachine) -> None:
    operator.wait_until_served(PAGES)
    assert "killing it" not in journal(gateway)
    # The probes must not fill the log. A restart can interrupt a few real handshakes.
    assert (gateway.disk / "smartgw/logs/nats.log").read_text().count("handshake error") < 5
    supervisor = gateway.show("smartgw", "MainPID")
    children = gateway.run(f"pgrep --parent {supervisor}").split()
    assert len(children) == 3
    gateway.run(f"kill -STOP {' '.join(children)}")
    for child in children:
        gateway.run(f"while [ -d /proc/{child} ]; do sleep 1; done")
    operator.wait_until_served(PAGES)
    wait_until(lambda: gateway.show("smartgw", "StatusText") == "Serving", COMMAND_TIMEOUT)
    assert gateway.show("smartgw", "MainPID") == supervisor


def test_the_watchdog_outlasts_an_upgrade_and_restarts_a_hung_supervisor(
    operator: Operator, gateway: SystemdMachine
) -> None:
    assert gateway.show("smartgw", "WatchdogUSec") == "2min"
    override = "/etc/systemd/system/smartgw.service.d/watchdog.conf"
    operator.save("gw-1", override, "[Service]\nWatchdogSec=30\n")
    gateway.run("systemctl daemon-reload && systemctl restart smartgw")
    supervisor = gateway.show("smartgw", "MainPID")
    gateway.run("smartgw upgrade")
    last = gateway.show("smartgw", "WatchdogTimestampMonotonic")
    wait_until(lambda: gateway.show("smartgw", "WatchdogTimestampMonotonic") != last)
    assert gateway.show("smartgw", "MainPID") == supervisor

    gateway.run(f"kill -STOP {supervisor}; while [ -d /proc/{supervisor} ]; do sleep 1; done")
    operator.wait_until_served(PAGES)
    assert "Watchdog timeout" in journal(gateway)


def test_uninstalling_keeps_the_data(operator: Operator, gateway: SystemdMachine) -> None:
    assert "smartgw run --install" in gateway.run("smartgw run --uninstall")
    fail(operator, "pgrep --uid smartgw")
    gateway.reboot()
    assert gateway.show("smartgw", "LoadState") == "not-found"
    assert "--install" in fail(operator, "smartgw status")
    assert "No service" in gateway.run("smartgw run --uninstall")
    # Otherwise `smartgw run` would stay root, with files that the service could have changed.
    assert gateway.run("stat --format %U /var/lib/smartgw") == "smartgw\n"

    gateway.run(f"smartgw run --install && {REQUEST}")
    gateway.reboot()
    operator.wait_until_served(PAGES)


def test_the_unit_for_manual_setups(operator: Operator, gateway: SystemdMachine) -> None:
    gateway.run("systemctl stop smartgw")
    gateway.run(f"cp {REPO}/infra/systemd/smartgw@.service /etc/systemd/system/")
    # The checkout and its interpreter may be in directories that the unit hides.
    mounts = gateway.run("grep -E '^(Bind|ProtectHome)' /etc/systemd/system/smartgw.service")
    operator.save(
        "gw-1", "/etc/systemd/system/smartgw@.service.d/code.conf", f"[Service]\n{mounts}"
    )
    gateway.run(f"install -D -m 644 {CONFIG} /etc/smartgw/smartgw.toml")
    gateway.run(f"systemctl start smartgw@a && {REQUEST} && systemctl reload smartgw@a")
    gateway.run("echo 'oops = 1' >> /etc/smartgw/smartgw.toml")
    fail(operator, "systemctl reload smartgw@a")
    fail(operator, "systemctl restart smartgw@a")
    gateway.run("systemctl stop smartgw@a && systemctl start smartgw")


def test_leaving_after_uninstalling_deletes_the_data(gateway: SystemdMachine) -> None:
    gateway.run(
        "smartgw run --uninstall && smartgw gateways leave --delete-installation apps.example.com"
    )
    assert gateway.run("ls /var/lib/smartgw") == "backup.key\n"
