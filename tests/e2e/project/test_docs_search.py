"""The documentation site's search, used by keyboard in a real browser."""

import json
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from tests.support.browsers.browser import Chromium
from tests.support.paths import REPO
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = pytest.mark.needs("chromium")

DIALOG = "[...document.body.children].find(child => child.shadowRoot).shadowRoot"
STATUS = f"{DIALOG}.querySelector('[role=status]').textContent"
LINKS = f"[...{DIALOG}.querySelectorAll('[role=option]')].map(link => link.href)"

ANSWERS = {
    "How do I redirect my visitors from HTTP to HTTPS?": "domains/tls/#redirect-http-to-https",
    "can I use my own ssl certificate": "domains/certificates/#use-your-own-certificates",
    "blocking <b>IP</b> addresses": "routing/plugins/#block-or-allow-ip-addresses",
    "stiky sessions": "apps/load-balancing/#sticky-sessions",
    "whitelist IP": "routing/plugins/#block-or-allow-ip-addresses",
    "does it support HTTP/3": "limitations/#no-tcp-udp-or-http3",
    "self signed cert": "domains/certificates/#use-the-built-in-ca-for-self-signed-certificates",
    "keep a user on the same backend": "apps/load-balancing/#sticky-sessions",
    "max_staleness": "reference/settings/#accessmax_staleness",
    "--shutdown-timeout": "apps/deploys/#requests-in-progress",
}


@pytest.fixture(scope="module")
def build(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a fresh build of the site."""
    tmp_path = tmp_path_factory.mktemp("docs")
    for folder in ("docs", "infra/site"):
        shutil.copytree(REPO / folder, tmp_path / folder)
    shutil.copy(REPO / "zensical.toml", tmp_path)
    subprocess.run([sys.executable, "-m", "zensical", "build"], cwd=tmp_path, check=True)
    return tmp_path / "site"


@pytest.fixture
async def site(build: Path) -> AsyncIterator[str]:
    """The site's URL, which has a path as on GitHub Pages."""
    app = web.Application()
    app.router.add_static("/manual", build)
    async with TestServer(app) as server:
        yield str(server.make_url("/manual/"))


def test_keywords_belong_to_sections(build: Path) -> None:
    """A renamed heading would otherwise lose its keywords unnoticed."""
    sections = {
        item["location"] for item in json.loads((build / "search.json").read_text())["items"]
    }
    lines = (build / "assets/search/keywords.txt").read_text().splitlines()
    locations = [line.split()[0] for line in lines if line and not line.startswith("#")]
    assert [location for location in locations if location not in sections] == []
    assert len(locations) == len(set(locations))


async def test_search_answers_questions_and_finds_names(site: str, chromium: Chromium) -> None:
    # One page for all questions, because each page builds the whole index.
    async with chromium.page(f"{site}routing/routes/index.html") as page:
        await page.wait_for(f"{STATUS} == ''", timeout=3 * WAIT_TIMEOUT)
        await page.press("/")
        await page.wait_for(f"{DIALOG}.activeElement?.name == 'search'")
        for question, answer in ANSWERS.items():
            await page.evaluate(f"{DIALOG}.activeElement.select(), document.execCommand('delete')")
            await page.wait_for(f"!{LINKS}.length")
            await page.command("Input.insertText", text=question)
            await page.wait_for(f"{LINKS}.length")
            links = (await page.evaluate(LINKS))[:3]
            assert any(link.startswith(site + answer) for link in links), (question, links)
        await page.press("Enter")
        await page.wait_for(f"location.href == {links[0]!r}")
