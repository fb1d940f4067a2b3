"""Follows docs/guides/production.md, on machines with or without systemd."""

import time

from tests.support.guide_packages import adapt
from tests.support.guides import Guide, Operator, follow
from tests.support.internet import LinuxMachine, SystemdMachine


def follow_production_guide(operator: Operator) -> None:
    with follow("guides/production.md") as guide:
        set_up(operator, guide)
        fail_a_gateway(operator, guide)


def set_up(operator: Operator, guide: Guide) -> None:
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
