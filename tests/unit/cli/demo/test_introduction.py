"""What the demo prints when it is ready."""

from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.demo.introduction import introduction


def facts(clusters: int) -> dict[str, Any]:
    """Return demo.json content with the longest possible ports and PIDs."""
    ids = ("east", "north", "west")[:clusters]
    return {
        "clusters": [
            {
                "id": cluster_id,
                "http": f"127.0.0.1:{48080 + index}",
                "https": f"127.0.0.1:{48443 + index}",
                "pids": {
                    "machine": 4194301,
                    "hosts": {f"{cluster_id}-1": 4194303, f"{cluster_id}-2": 4194304},
                },
            }
            for index, cluster_id in enumerate(ids)
        ],
        "apps": [
            {"app_id": app, "hostname": f"{app}.smart-app.localhost", "owner": ids[-1]}
            for app in ("shop", "blog")
        ],
    }


@pytest.mark.parametrize("clusters", [1, 2, 3])
def test_it_fits_a_terminal(clusters: int) -> None:
    """The introduction fits 80 columns and 24 lines, with READY and the prompt's line."""
    folder = Path("/home/somebody/smart-gateway/.demo")
    lines = list(introduction(facts(clusters), folder, 4194300, "./run smartgw", ""))
    assert len(lines) + 1 <= 23
    assert [line for line in lines if len(line) > 80] == []
