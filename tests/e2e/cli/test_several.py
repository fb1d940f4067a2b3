"""Commands that query all gateways of a real demo, including when one gateway is down."""

import os
import signal
from pathlib import Path

import pytest

from smartgw.commands.main import main
from tests.support.demo import Demo, is_open
from tests.support.gateway import wait_until

QUERY_COMMANDS = (
    *(
        "status",
        "status --gateways --hosts --apps",
        "hosts",
        "hosts list --state healthy",
        "apps",
        "apps show shop",
        "owner shop blog",
    ),
    *("owner --forecast --add eu-9", "explain shop.smart-app.localhost", "zones", "enrollments"),
    *(
        "explain https://shop.smart-app.localhost/a?b=1 --method POST",
        "dig shop.smart-app.localhost",
    ),
    *("zones show smart-app.localhost", "explain nobody.smart-app.localhost"),
)


def test_commands_work_with_all_gateways_and_with_one_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """12.4: output fits in 80 columns.

    When one gateway is down, each command shows the other gateways' results, reports the
    unreachable gateway with the reason, and exits with 1.
    """
    for name in ("ENDPOINT", "TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"SMARTGW_{name}", raising=False)

    def smartgw(words: str) -> tuple[int, str, str]:
        code = main([*words.split(), "--dir", str(tmp_path)])
        return code, *capsys.readouterr()

    with Demo(tmp_path, "--clusters", "2", "--hosts", "1", "--port", "0") as demo:
        stopped, running = demo.ready().manifest()["clusters"]
        for words in QUERY_COMMANDS:
            code, out, err = smartgw(words)
            assert (code, err) == (0, ""), words
            assert max(map(len, out.splitlines())) <= 80, out
            assert "\x1b" not in out
        os.kill(stopped["pids"]["gateway"][0], signal.SIGKILL)
        wait_until(lambda: not is_open(stopped["internal"]), description="the gateway to stop")
        for words in QUERY_COMMANDS:
            code, out, err = smartgw(words)
            unreachable_message = (
                f"cannot reach a gateway at {stopped['internal']} (Connection refused)"
            )
            assert (code, err) == (1, f"smartgw {words.split()[0]}: {unreachable_message}\n"), words
            assert max(map(len, out.splitlines())) <= 80, out
            if words == "hosts" or "--hosts" in words:
                assert f"{running['id']}-1" in out
                assert f"{stopped['id']}-1" not in out
        # Any reachable gateway can make a change, and the exit code must not prompt a retry.
        assert smartgw("apps suspend shop")[0] == 0
        unknown = f"host {stopped['id']}-1 was not found on any gateway that responded\n"
        assert smartgw(f"hosts show {stopped['id']}-1")[2].endswith(unknown)
