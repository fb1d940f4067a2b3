"""Shell steps that several guides share: placeholders, variables and counted output."""

import re
from dataclasses import replace

from tests.support.guides.reader import Command, Operator
from tests.support.machines.internet import COMMAND_TIMEOUT


def fill(command: Command, placeholder: str, value: str) -> Command:
    """Replace a placeholder word, as the page tells the reader to."""
    line, replaced = re.subn(rf"\b{placeholder}\b", value, command.line)
    assert replaced, command
    return replace(command, line=line)


def export(operator: Operator, command: Command) -> None:
    """Run an `export` command, and keep the variable for the machine's later commands."""
    name = command.line.removeprefix("export ").partition("=")[0]
    value = operator.type(command.machine, f"{command.line} && printenv {name}")
    operator[command.machine].env[name] = value.strip()


def run_failing(operator: Operator, command: Command, status: int = 1) -> str:
    """Run a command that must exit with this status, and return its output."""
    job = operator.start(command)
    assert job.process.wait(COMMAND_TIMEOUT) == status, job.output
    return job.output


def counts(output: str) -> dict[str, int]:
    """Parse the output of `uniq -c`."""
    return {line: int(count) for count, line in re.findall(r"(\d+) (.*)", output)}
