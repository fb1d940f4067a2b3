"""Tests what `./run bench network` publishes."""

import json
import math
import shutil
from pathlib import Path

from tests.bench import publish
from tests.bench.network_stage import Figures
from tests.bench.scenarios import network
from tests.support.paths import REPO


def test_a_timeout_is_published_as_a_timeout(tmp_path: Path) -> None:
    page = tmp_path / publish.PAGE
    page.parent.mkdir(parents=True)
    shutil.copy(REPO / publish.PAGE, page)
    assets = tmp_path / "docs/assets"
    assets.mkdir()
    figures = Figures(
        page_load=259, one_download=84, eight_downloads=95, upload=0, page_during_downloads=math.inf
    )
    network.write_results(tmp_path, {"lossy": {"tunnel": figures}}, {"cores": "2"}, "The method.")
    (row,) = json.loads((assets / "network.json").read_text())["rows"]
    assert (row["page_load"], row["page_during_downloads"]) == (259, None)
    chart = (assets / "network.svg").read_text()
    assert ">259<" in chart
    assert ">&gt; 15,000<" in chart
    assert "The method. cores: 2." in page.read_text()
