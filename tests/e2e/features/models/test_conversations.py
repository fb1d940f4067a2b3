"""Popular clients, with their default settings, hold conversations with tools through a catalog."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.api.api_keys import make_key
from tests.support.apps.model_provider import INPUT_TOKENS, OUTPUT_TOKENS, ModelProvider
from tests.support.gateways.budget_gateway import BudgetGateway
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.paths import DATA_DIR
from tests.support.processes.servers import find_binary
from tests.support.processes.third_party import ANTHROPIC, OPENAI, install, npm_install

pytestmark = [pytest.mark.external, pytest.mark.needs("node", "npm")]

AI_SDK = ("ai@7.1.30", "@ai-sdk/openai@4.0.149", "@ai-sdk/anthropic@4.0.135", "zod@4.7.4")
CODEX = "@openai/codex@0.183.0"
CODEX_CONFIG = """
model = "m"
model_provider = "gateway"

[model_providers.gateway]
name = "Smart Gateway"
base_url = "{url}/v1"
env_key = "OPENAI_API_KEY"
"""
HOSTNAME = f"models.{BASE_DOMAIN}"
MONTH = 10_000_000


@dataclass
class Site:
    """A catalog, and a key for it."""

    metered: BudgetGateway
    provider: ModelProvider
    key: str
    has_budget: bool

    @property
    def url(self) -> str:
        return f"http://{HOSTNAME}:{self.metered.gateway.port}"

    def run(self, folder: Path, *command: str | Path, **settings: str) -> str:
        """Run a client. The gateway is its proxy, so it needs no DNS and reaches nothing else."""
        proxy = f"http://127.0.0.1:{self.metered.gateway.port}"
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            **dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), proxy),
            **dict.fromkeys(("OPENAI_API_KEY", "ANTHROPIC_API_KEY"), self.key),
            "OPENAI_BASE_URL": f"{self.url}/v1",
            **settings,
        }
        return subprocess.check_output(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, text=True, timeout=120
        )

    def check_charges(self) -> None:
        """Check that each call has cost what the provider reported, and each count one unit."""
        if not self.has_budget:
            assert not any("max_output_tokens" in call for call in self.provider.calls)
            return
        counts = sum("tools" not in call for call in self.provider.calls)
        spent = (len(self.provider.calls) - counts) * (INPUT_TOKENS + OUTPUT_TOKENS) + counts

        def is_charged() -> bool:
            path, key = "/.well-known/smartgw/budgets", f"X-Api-Key: {self.key}"
            reply = self.metered.gateway.request(HOSTNAME, path, "GET", key)
            return bool(json.loads(reply.body)["budgets"][0]["remaining"] == MONTH - spent)

        wait_until(is_charged)


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("packages")
    install(folder / "python", OPENAI, ANTHROPIC)
    npm_install(folder, *AI_SDK, CODEX)
    return folder


@pytest.fixture(scope="module")
def metered(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BudgetGateway]:
    with BudgetGateway(tmp_path_factory.mktemp("gateway")) as running:
        yield running


@pytest.fixture(params=[None, {"month": MONTH}], ids=["no budget", "budget"])
def site(metered: BudgetGateway, request: pytest.FixtureRequest) -> Iterator[Site]:
    with closing(ModelProvider()) as provider:
        record = {
            "catalog": {"models": {"m": [{"id": "hosted", "url": provider.url}]}},
            "budget": request.param,
        }
        status, body = metered.gateway.internal("/api/v3/apps/models?wait=30", "PUT", record)
        assert status in (200, 201), body
        _, key = make_key(metered.gateway, "models")
        listing = (HOSTNAME, "/v1/models", "GET", f"X-Api-Key: {key}")
        wait_until(lambda: metered.gateway.request(*listing).status == 200)
        yield Site(metered, provider, key, has_budget=request.param is not None)


def test_the_official_sdks(site: Site, packages: Path, tmp_path: Path) -> None:
    script = DATA_DIR / "models/conversations.py"
    settings = {"PYTHONPATH": str(packages / "python"), "ANTHROPIC_BASE_URL": site.url}
    site.run(tmp_path, sys.executable, script, **settings)
    site.check_charges()


def test_the_ai_sdk(site: Site, packages: Path) -> None:
    script = shutil.copy(DATA_DIR / "models/conversations.mjs", packages)
    site.run(packages, find_binary("node"), script, ANTHROPIC_BASE_URL=f"{site.url}/v1")
    assert "item_reference" in json.dumps(site.provider.calls)
    site.check_charges()


def test_codex(site: Site, packages: Path, tmp_path: Path) -> None:
    (tmp_path / ".codex").mkdir()
    (tmp_path / ".codex/config.toml").write_text(CODEX_CONFIG.format(url=site.url))
    codex = (packages / "node_modules/.bin/codex", "exec", "--skip-git-repo-check")
    assert "It is" in site.run(tmp_path, *codex, "How is the weather?")
    assert "It is" in site.run(tmp_path, *codex, "resume", "--last", "And tomorrow?")
    kinds = [item["type"] for item in site.provider.calls[-1]["input"]]
    assert (len(site.provider.calls), kinds.count("function_call_output")) == (4, 2)
    site.check_charges()
