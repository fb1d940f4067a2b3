"""`smartgw replay` on the recording of a real gateway."""

import contextlib
import io
import json
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.commands import main
from smartgw_hosts.protocol.messages import MessageKind
from tests.support.gateway import Cluster, Gateway, Host, wait_until

VOLATILE = ("since", "since_seconds", "verified_at")


@pytest.fixture(scope="module")
def recorded(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[tuple[Gateway, Path, list[Host]]]:
    """A running gateway that has recorded the events of three hosts."""
    path = tmp_path_factory.mktemp("replay") / "discovery.jsonl"
    cluster = Cluster()
    try:
        gateway = cluster.gateway(
            {
                "discovery": {
                    "heartbeat_interval": 0.25,
                    "max_missed_heartbeats": 400,
                    "record_file": str(path),
                }
            }
        )
        stable_host, departing_host, failing_host = cluster.host(), cluster.host(), cluster.host()
        cluster.host(wait=False, host_id="unenrolled")
        departing_host.stop()
        failing_host.upstream.close()
        gateway.request(failing_host.hostname)
        wait_until(lambda: gateway.state(failing_host.host_id) == "unhealthy")
        wait_until(lambda: gateway.state(departing_host.host_id) == "unhealthy")
        wait_until(lambda: gateway.state("unenrolled") == "provisional")
        cluster.heartbeating.clear()
        time.sleep(0.7)
        yield gateway, path, [stable_host, departing_host, failing_host]
    finally:
        cluster.stop()


def replay(*args: object) -> tuple[int, str, str]:
    """Run `smartgw replay` and return its exit code, stdout and stderr."""
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        try:
            code = main.main(["replay", *map(str, args)])
        except SystemExit as ended:
            code = int(str(ended.code))
    return code, out.getvalue(), err.getvalue()


def table(*args: object) -> dict[str, Any]:
    code, out, err = replay(*args, "--json")
    assert code == 0, err
    replayed: dict[str, Any] = json.loads(out)
    return replayed


def test_replayed_table_matches_live_gateway(recorded: tuple[Gateway, Path, list[Host]]) -> None:
    """1.9: the replayed table matches the live gateway's, including reasons and times."""
    gateway, path, _ = recorded
    live = gateway.hosts()
    replayed = {host["host_id"]: host for host in table(path)["hosts"]}
    assert replayed.keys() == live.keys()
    for host_id, host in live.items():
        for name, value in host.items():
            if name not in VOLATILE:
                assert replayed[host_id][name] == value, (host_id, name)
        assert replayed[host_id]["since"][:20] in _adjacent_seconds(host["since"])
    states = {replayed[host_id]["state"] for host_id in replayed}
    assert states == {"healthy", "unhealthy", "provisional"}


def _adjacent_seconds(text: str) -> set[str]:
    """Return timestamp prefixes within one second of `text`, to allow for rounding."""
    second = int(text[17:19])
    return {f"{text[:17]}{other:02d}." for other in (second - 1, second, second + 1)}


def test_replay_stops_at_an_earlier_point(recorded: tuple[Gateway, Path, list[Host]]) -> None:
    """1.9: Any recorded moment can be shown, by line and by time."""
    _, path, (_, departing_host, _) = recorded
    code, out, _ = replay(path, "--history", departing_host.host_id, "--json")
    assert code == 0
    steps = [json.loads(line) for line in out.splitlines()]
    assert [step["after"] for step in steps] == ["provisional", "healthy", "unhealthy"]
    healthy = steps[1]
    by_line = table(path, "--until", healthy["line"], "--host", departing_host.host_id)
    assert [host["state"] for host in by_line["hosts"]] == ["healthy"]
    before = table(path, "--until", healthy["line"] - 1, "--host", departing_host.host_id)
    assert [host["state"] for host in before["hosts"]] == ["provisional"]
    by_time = table(path, "--at", steps[2]["time"], "--host", departing_host.host_id)
    assert by_time["line"] <= steps[2]["line"]
    assert by_time["hosts"][0]["state"] == "healthy" or by_time["line"] == steps[2]["line"]


def test_transitions_are_shown_with_their_cause(recorded: tuple[Gateway, Path, list[Host]]) -> None:
    """1.9: Each transition of a host is shown with the input that caused it."""
    _, path, (stable_host, departing_host, failing_host) = recorded
    code, out, _ = replay(path, "--history", departing_host.host_id)
    assert code == 0
    # Long lines wrap with a deeper indent than any regular line has.
    announced, verified, left = re.sub(r"\n {9,}", " ", out).splitlines()
    assert f"[message on smartgw.c1.host.{departing_host.host_id}.announce]" in announced
    assert "provisional (unverified)" in announced
    assert "-> healthy (verified)" in verified
    assert "[verdict of challenge " in verified
    assert "-> unhealthy (left)" in left
    assert f"{departing_host.host_id}.leave]" in left
    assert "verification: unreachable" in replay(path, "--history", failing_host.host_id)[1]
    assert "unhealthy (left)" not in replay(path, "--history", stable_host.host_id)[1]


def test_default_output_is_human_readable(recorded: tuple[Gateway, Path, list[Host]]) -> None:
    """12.4: the default output is the status table, with reasons."""
    _, path, (stable_host, departing_host, _) = recorded
    code, out, _ = replay(path)
    assert code == 0
    assert out.startswith("after line ")
    rows = [line.split() for line in out.splitlines()]
    assert next(row[1] for row in rows if row[:1] == [stable_host.host_id]) == "healthy"
    assert next(row[-1] for row in rows if row[:1] == [departing_host.host_id]) == "left"


def test_truncated_and_corrupt_recordings(
    recorded: tuple[Gateway, Path, list[Host]], tmp_path: Path
) -> None:
    """1.9: a truncated last line is tolerated; a modified line is reported with exit code 1."""
    _, path, _ = recorded
    data = path.read_bytes()
    lines = data.splitlines(keepends=True)
    copy = tmp_path / "copy.jsonl"
    copy.write_bytes(data[:-7])
    complete_lines = len(lines) if data.endswith(b"\n") else len(lines) - 1
    assert table(copy)["line"] in (complete_lines - 1, complete_lines)
    lines[2] = lines[2].replace(b'["', b'["x', 1)
    copy.write_bytes(b"".join(lines))
    code, _, err = replay(copy)
    assert code == 1
    assert "line 3: the line was modified" in err
    assert table(copy, "--until", 2)["line"] == 2
    copy.write_bytes(b"")
    assert replay(copy)[0] == 1
    assert replay(tmp_path / "none")[0] == 1
    code, _, err = replay(path, "--at", "1000000000")
    assert (code, err) == (1, f"smartgw replay: {path}: the recording starts after that time\n"), (
        "there is no older file"
    )
    code, _, err = replay(path, "--history", "nobody")
    known_hosts = ", ".join(sorted(host.host_id for host in recorded[2]))
    assert code == 1
    assert f"no host nobody in this recording; hosts: {known_hosts}" in err
    code, _, err = replay(path, "--history", f"{recorded[2][0].host_id}x")
    assert "in this recording; did you mean host-" in err
    code, _, err = replay(path, "--at", "2026")
    assert code == 2
    assert "'2026' is not a valid time; use a timestamp such as 2027-01-31T12:00:00Z" in err
    assert replay(path, "--host", "nobody")[0] == 1
    assert replay(path, "--at", "yesterday")[0] == 2
    assert replay(path, "--until", "0")[0] == 2


def test_ignored_message_is_shown_with_reason(recorded: tuple[Gateway, Path, list[Host]]) -> None:
    """1.2, 1.9: a host message that the gateway rejected is shown with the reason."""
    gateway, path, (stable_host, _, _) = recorded
    cluster = stable_host.cluster
    subject, payload = stable_host.message(MessageKind.HEARTBEAT)
    cluster.publisher.publish(subject, payload)
    cluster.publisher.publish(subject, payload)
    wait_until(
        lambda: "ignored (replayed: sequence" in replay(path, "--history", stable_host.host_id)[1]
    )
    assert gateway.state(stable_host.host_id) == "healthy"
