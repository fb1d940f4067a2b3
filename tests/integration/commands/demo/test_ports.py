"""Tests for the demo's preferred ports."""

from pathlib import Path

from smartgw.commands.demo.cluster import plan


def test_the_https_port_moves_with_the_http_port(tmp_path: Path) -> None:
    """12.1: a second demo with another `--port` does not compete for 8443."""
    for index, cluster in enumerate(plan(2, 1, 21_080, tmp_path)):
        replaced = {moved.used: moved.wanted for moved in cluster.taken}
        used = int(cluster.https.rpartition(":")[2])
        assert replaced.get(used, used) == 21_443 + index
