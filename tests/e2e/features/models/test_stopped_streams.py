"""What clients pay for streams that they stop."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from smartgw.features.models.data.body_reader import TEMPLATE_TOKENS
from smartgw.features.models.data.interruption import MARGIN_TOKENS
from tests.support.api.api_keys import make_key
from tests.support.gateways.budget_gateway import BudgetGateway
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.hosts.tunnel_hosts import TunnelHostProcess
from tests.support.paths import DATA_DIR
from tests.support.processes.third_party import (
    ANTHROPIC,
    GGUF,
    OPENAI,
    CommandServer,
    install,
)

STREAMS = 200
MODEL_WIDTH = 1_024
"""Slows the model down to a realistic rate of a few hundred tokens per second."""


class ModelServer(CommandServer):
    """A llama-server process that handles one call at a time."""

    def __init__(self, model_file: Path) -> None:
        options = ["--threads", "1", "--parallel", "1", "--cache-ram", "0", "--verbosity", "4"]
        super().__init__(["llama-server", "--model", str(model_file), "--port", "{port}", *options])

    def ready(self) -> bool:
        return "all slots are idle" in self.log()

    def counts(self, label: str) -> list[int]:
        """Return a number that the server logs for each call."""
        return [int(count) for count in re.findall(rf"{label} = (\d+)", self.log())]

    def processed(self) -> list[int]:
        """Return the prompt and output tokens of each call that has ended."""
        return self.counts("stop processing: n_tokens")


@pytest.mark.external
@pytest.mark.needs("llama-server")
@pytest.mark.timeout(500)
def test_stopped_streams_cost_about_what_the_server_processed(tmp_path: Path) -> None:
    environment = install(tmp_path / "packages", OPENAI, ANTHROPIC, GGUF)

    def run(script: str, *arguments: object) -> bytes:
        command = [sys.executable, str(DATA_DIR / "models" / script), *map(str, arguments)]
        return subprocess.check_output(command, env=environment)

    model_file = tmp_path / "model.gguf"
    run("tiny_model.py", model_file, MODEL_WIDTH)
    with BudgetGateway(tmp_path) as metered, ModelServer(model_file) as server:
        cluster = metered.cluster
        url = f"http://127.0.0.1:{metered.gateway.port}"
        with TunnelHostProcess(cluster, "qwen-gpu", cluster.new_host_id(), server.port, url):
            _, key = make_key(metered.gateway, "*")
            metered.put(
                "models",
                catalog={"models": {"qwen": [{"id": "gpu", "app": "qwen-gpu"}]}},
                callers=["keys"],
                limit=1_000_000,
                llm={"interrupted": "estimate"},
            )
            output = run("stop_streams.py", url, f"models.{BASE_DOMAIN}", key, STREAMS)
            wait_until(lambda: len(server.processed()) == STREAMS)
            units = {
                item["request_id"]: item["units"] for item in metered.entries("models", STREAMS)
            }
        assert len(set(server.counts("cancel task, id_task"))) == STREAMS
        processed = server.processed()
        prompts = server.counts("task.n_tokens")

    calls = [json.loads(line) for line in output.splitlines()]
    for call, prompt, total in zip(calls, prompts, processed, strict=True):
        assert units[call["id"]] >= prompt + call["received"]
        assert total < 4_000, "the server kept generating after the disconnect"
    charged = sum(units.values())
    received = sum(call["received"] for call in calls)
    print(f"{sum(prompts)=}, {received=}, {sum(processed)=}, {charged=}")
    margin = STREAMS * (TEMPLATE_TOKENS + MARGIN_TOKENS)
    assert 0.75 * sum(processed) <= charged <= 1.25 * sum(processed) + margin
