"""Follows docs/start/production.md, on machines with or without systemd."""

import re
import time
from collections.abc import Sequence

from tests.support.guides.guide_packages import adapt
from tests.support.guides.reader import Guide, Operator, follow
from tests.support.machines.internet import LinuxMachine, SystemdMachine


def follow_production_guide(operator: Operator) -> None:
    with follow("start/production.md") as guide:
        set_up(operator, guide)
        fail_a_gateway(operator, guide)


def load_firewall(
    operator: Operator, guide: Guide, gateways: Sequence[str], direct_host: str = ""
) -> None:
    """Take the guide's next command, which loads its firewall rules, and run it on each gateway."""
    addresses = ", ".join(operator[name].address for name in gateways)
    rules = re.sub(r"203\.0\.113\.11[^}]*", f"{addresses} ", guide.file("smartgw.nft"))
    if direct_host:
        rules = rules.replace("# For direct hosts: ", "")
        rules = rules.replace("10.0.0.0/24", operator[direct_host].address)
    command = guide.next("nft -f")
    for name in gateways:
        operator.save(name, "smartgw.nft", rules)
        operator.type(name, command.line)


def set_up(operator: Operator, guide: Guide) -> None:
    load_firewall(operator, guide, ("gw-1", "gw-2", "gw-3"))
    operator.run(guide.next("./install init"))
    operator.run(guide.next("invite gateway"))
    join = guide.next("smartgw join")
    operator.type(join.machine, f"{join.line} --workers 2")
    operator.run(guide.next("smartgw join"))

    operator.run(guide.next("invite host"))
    operator.run(adapt(operator, guide.next("smartgw host")))
    operator.repeat(guide.next("curl"), "shop-1")

    operator.run(guide.next("tokens create"))
    operator.run(guide.next("smartgw login"))
    operator.repeat(guide.next("smartgw status"), "3 of 3 up")
    operator.run(guide.next("smartgw backup create"))
    operator["gw-1"].run("rm /var/lib/smartgw/backup.key")


def fail_a_gateway(operator: Operator, guide: Guide) -> None:
    operator["gw-3"].power_off()
    assert "shop-1" in operator.run(guide.next("curl"))
    status = guide.next("smartgw status")
    operator.repeat(status, "down: gw-3")
    operator["gw-3"].power_on()
    if not isinstance(operator["gw-3"], SystemdMachine):
        operator["gw-3"].start("smartgw run")
    retry(operator[status.machine], status.line, "changes survive the loss of one machine")
    retry(operator[status.machine], status.line)


def retry(machine: LinuxMachine, line: str, expected: str = "") -> None:
    """Repeat a command until it prints the expected text, or until it succeeds."""
    deadline = time.monotonic() + 120
    while True:
        job = machine.start(line)
        code = job.process.wait()
        if expected in " ".join(job.output.split()) if expected else code == 0:
            return
        assert time.monotonic() < deadline, job.output
        time.sleep(2)  # every attempt starts an interpreter
