"""Other users of a machine cannot read a running command's secrets."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from smartgw.base.os.process_list import mask_secrets

SECRET = "hunter2Hunter2hunter2"


@pytest.mark.parametrize(
    "command",
    [
        f"host --join smartgw-join:{SECRET} 3000",
        f"host docker --join={SECRET}",
        f"join smartgw-gateway:{SECRET}",
        f"events --token {SECRET}",
        f"--token={SECRET} status",
        f"host 3000 --nats nats://ann:{SECRET}@nats.example",
        f"host 3000 --nats {SECRET}@nats.example",
        f"explain shop --header Cookie:{SECRET}",
    ],
)
def test_secrets_are_masked(command: str) -> None:
    masked = b" ".join(mask_secrets(command.encode().split()))
    assert SECRET.encode() not in masked
    assert len(masked) == len(command)


def test_other_arguments_stay_readable() -> None:
    command = b"host http://[::1]:3000 --join-file=/etc/token --policy user:anna --id \xff".split()
    assert [*mask_secrets(command)] == command


@pytest.mark.parametrize(
    "start",
    [
        "import smartgw.__main__",
        "from smartgw.base.build import installer; installer._install = lambda *_: 0; "
        "installer.main(sys.argv[1:])",
    ],
    ids=["command", "installer"],
)
def test_the_process_list_has_no_token_and_the_program_still_has_it(start: str) -> None:
    token = f"smartgw-join:{SECRET}"
    script = f"import sys; {start}; print(sys.argv[3], flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", script, "host", "--join", token, "é"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline().decode().strip() == token
        listed = os.fsdecode(Path(f"/proc/{process.pid}/cmdline").read_bytes()).split("\0")
    assert listed[3:] == ["host", "--join", "x" * len(token), "é", ""]
