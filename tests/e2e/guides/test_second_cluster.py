"""Follows docs/regions/clusters.md, with one gateway in each of two regions, 100 ms apart."""

import hashlib
import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.guide_packages import without_systemd
from tests.support.guides.guide_shell import fill, run_failing
from tests.support.guides.production_guide import retry
from tests.support.guides.reader import MARKS, Command, Operator, follow
from tests.support.postgres.machines import (
    PEERS,
    allow_ssh,
    create_table,
    for_installed_version,
    query,
    run_postgres,
    set_up_replica,
    start_app,
)
from tests.support.postgres.writers import Writer
from tests.support.workload.traffic import WRITE_BODY, Workload

pytestmark = [*MARKS, pytest.mark.alone, pytest.mark.needs("pg_ctlcluster", "sshd", "openssl")]

SHOP = "shop.apps.example.com"
GATEWAYS = ("gw-1", "west-1")
REGIONS = (("gw-1", "shop-1", "laptop"), ("west-1", "shop-2"))


def test_an_app_fails_over_and_moves_with_its_database(operator: Operator) -> None:
    regions = [[operator[name] for name in region] for region in REGIONS]
    operator.internet.separate(regions, round_trip=0.1)
    operator.install()
    primary = start_app(operator["shop-1"])
    standby = start_app(operator["shop-2"])
    operator.type("gw-1", "smartgw invite host --app shop")
    operator.type("shop-1", "smartgw host http://127.0.0.1:3000 --join TOKEN")
    operator.wait_until_served({SHOP: "shop-1"})
    # The certificate of the API can be issued after the app's.
    operator.repeat(Command("curl -sSI https://api.apps.example.com/", "laptop"), "HTTP/2")
    operator.type("gw-1", "smartgw tokens create laptop")
    operator.type("laptop", "smartgw login https://api.apps.example.com")

    with follow("regions/clusters.md") as guide:
        operator.run(guide.next("invite gateway"))
        operator.run(guide.next("smartgw join"))
        operator.run(guide.next("invite host"))
        operator.run(without_systemd(guide.next("smartgw host")))
        operator.repeat(guide.next("smartgw apps owner"), "east (pinned)")
        operator.wait_until_served({SHOP: "shop-1"}, GATEWAYS)

        os.killpg(primary.process.pid, signal.SIGTERM)
        assert "x-failover-cluster: west" in operator.repeat(guide.next("curl"), "shop-2")
        write = guide.next("POST")
        operator.repeat(write, "HTTP/2 503")
        primary = start_app(operator["shop-1"])
        operator.wait_until_served({SHOP: "shop-1"}, GATEWAYS)

        assert "POST" not in standby.output
        move_to_west = guide.next("--to west")
        operator.run(move_to_west)
        assert "west (pinned)" in operator.run(guide.next("smartgw apps owner"))
        assert "shop-2" in operator.run(write)
        assert "POST" in standby.output
        operator.run(guide.next("--to east"))

        with run_postgres(operator["shop-1"]), run_postgres(operator["shop-2"]):
            create_table(operator["shop-1"])
            set_up_replica(operator, guide)
            allow_ssh(operator, "laptop", list(PEERS))
            operator.save(
                "laptop", "move-shop.sh", for_installed_version(guide.file("move-shop.sh"))
            )
            move = guide.next("sh move-shop.sh west")
            recovery = guide.next("--abort")
            check_lagging_replica_is_not_promoted(operator, recovery)
            check_moves_fail_no_write(operator, move)

        operator.run(guide.next("invite gateway"))
        operator.run(guide.next("--cluster north"))
        status = guide.next("smartgw status")
        retry(operator[status.machine], status.line, "survive the loss of any one cluster")

    # With the third machine, the loss of the owner's region leaves a quorum for a forced move.
    operator.run(move_to_west)
    operator.wait_until_served({SHOP: "shop-2"}, GATEWAYS)
    operator["west-1"].power_off()
    operator.wait_until_served({SHOP: "shop-1"}, ("gw-1",))
    assert "POST" not in primary.output
    forced_move = "smartgw apps move shop --to east --force"
    retry(operator["gw-1"], "smartgw status", forced_move)
    operator.type("gw-1", forced_move)
    route = f"--resolve {SHOP}:443:{operator['gw-1'].address}"
    assert "shop-1" in operator.type(write.machine, f"{write.line} {route}")


def check_lagging_replica_is_not_promoted(operator: Operator, recovery: Command) -> None:
    """The replica stops replaying just before the pause, after the script's first check."""
    stall = """ssh root@shop-2 'psql -c "SELECT pg_wal_replay_pause()"'"""
    script = f'smartgw() {{ {stall}; command smartgw "$@"; }}; set -- west; . ./move-shop.sh'
    output = run_failing(operator, Command(script, "laptop"))
    assert "are paused" in output
    assert "Timed out: has_replayed" in output
    for server in PEERS:
        assert query(operator[server], "SELECT pg_is_in_recovery()") == ["t"]
    assert operator.get(SHOP) == "shop-1"

    def going_back(old: str, new: str) -> Command:
        line = for_installed_version(recovery.line).replace("OLD", old).replace("NEW", new)
        return replace(recovery, line=line)

    operator.run(going_back("shop-1", "shop-2"))
    # As after a finished move to shop-1, going back must not make shop-2 a second primary.
    assert "No such file" in run_failing(operator, going_back("shop-2", "shop-1"), status=2)
    assert query(operator["shop-2"], "SELECT pg_is_in_recovery()") == ["t"]
    query(operator["shop-2"], "SELECT pg_wal_replay_resume()")


def check_moves_fail_no_write(operator: Operator, move: Command) -> None:
    """Ten moves and an aborted move, under the workload and with uploads during the pause."""
    visitor = operator["visitor"]
    addresses = [(operator[name].address, 443) for name in GATEWAYS]
    workload = Workload(SHOP, addresses, tls=visitor.trust, rate=50, write_path="/rows/{id}")
    writer = Writer(visitor, SHOP, [operator[name] for name in GATEWAYS])
    large_body = os.urandom(10_000_000)

    with workload.running(visitor.network), ThreadPoolExecutor() as threads:
        for number, (cluster, server) in enumerate([("west", "shop-2"), ("east", "shop-1")] * 5):
            workload.wait_until_active()
            started = time.monotonic()
            job = operator.start(fill(move, "west", cluster))
            job.wait_for("are paused, and")
            uploads = writer.upload(large_body if number < 2 else b"an order")
            assert f"now owned by {cluster}" in job.finish()
            ended = re.search(r"ended \d+ requests", job.output)
            assert ended, job.output
            print(f"The script took {time.monotonic() - started:.1f} s, and {ended[0]}")
            assert [upload.response for upload in uploads] == [server, server]

        workload.wait_until_active()
        operator.type("laptop", "smartgw apps move shop --to west --hold")
        waiting = threads.submit(writer.upload, large_body)
        # With the two commands, this takes most of the ten seconds that the guide allows.
        operator.type("laptop", "sleep 7 && smartgw apps move shop --abort")
        assert [upload.response for upload in waiting.result()] == ["shop-1", "shop-1"]

    ordinary = [result for result in workload.results if result.method == "POST"]
    print(workload.summary())
    print(f"The longest of {len(ordinary)} writes took {max(w.seconds for w in ordinary):.1f} s")
    assert workload.failures() == []
    assert [write for write in writer.writes if write.status != 200] == []
    digest = hashlib.sha256(WRITE_BODY).hexdigest()
    rows = [f"{write.id}|{digest}" for write in ordinary] + [write.row for write in writer.writes]
    rows.sort()
    assert sorted(query(operator["shop-1"], "TABLE writes")) == rows
    wait_until(lambda: sorted(query(operator["shop-2"], "TABLE writes")) == rows)
