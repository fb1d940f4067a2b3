"""Runs Ollama's Python package and CLI against a catalog in front of a real Ollama server."""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.api.api_keys import make_key
from tests.support.gateways.budget_gateway import BudgetGateway
from tests.support.gateways.gateway import Sidecar, wait_until
from tests.support.paths import DATA_DIR
from tests.support.processes.third_party import (
    GGUF,
    CommandServer,
    install,
)

pytestmark = [pytest.mark.external, pytest.mark.needs("ollama")]


def test_ollama_clients_work_and_are_charged_exactly(tmp_path: Path) -> None:
    """Inference is charged as the server reports it, and management stays closed."""
    environment = {**install(tmp_path / "packages", "ollama==0.6.5", GGUF), "HOME": str(tmp_path)}

    def run(*command: str | Path) -> str:
        return subprocess.check_output(
            command, env=environment, cwd=tmp_path, stdin=subprocess.DEVNULL, text=True
        )

    variables = [f"HOME={tmp_path}", "OLLAMA_HOST=127.0.0.1:{port}", "OLLAMA_NO_CLOUD=1"]
    with (
        CommandServer(["env", *variables, "ollama", "serve"]) as server,
        BudgetGateway(tmp_path, {"proxy": {"default_catalog": "team"}}) as metered,
        Sidecar(metered.cluster, metered.cluster.new_host_id(), ["gpu"], server.port, raw=False),
        ExitStack() as cleanup,
    ):
        cleanup.callback(server.terminate)  # Killing it would leave its model runners behind.
        environment["OLLAMA_HOST"] = f"127.0.0.1:{server.port}"
        for name in ("chat", "embed"):
            run(sys.executable, DATA_DIR / "models/tiny_model.py", f"{name}.gguf")
            (tmp_path / "Modelfile").write_text(f"FROM {name}.gguf\nPARAMETER num_thread 1\n")
            run("ollama", "create", f"tiny-{name}")
        models = {
            name: [{"id": "gpu", "app": "gpu", "llm": {"model": f"tiny-{name}"}}]
            for name in ("chat", "embed", "other")
        }
        gateway = metered.gateway
        _, environment["OLLAMA_API_KEY"] = make_key(gateway, "*", models=["chat", "embed"])
        metered.put(
            "team", catalog={"models": models}, callers=["anyone", "keys"], llm={"output": 20}
        )
        show = b'{"model": "chat"}'
        wait_until(
            lambda: gateway.request("localhost", "/api/show", "POST", body=show).status == 200
        )

        environment["OLLAMA_HOST"] = f"127.0.0.1:{gateway.port}"
        tokens = json.loads(run(sys.executable, DATA_DIR / "models/ollama_client.py"))
        assert "embed" in run("ollama", "list")
        assert "completion" in run("ollama", "show", "chat")
        assert run("ollama", "run", "chat", "hi").strip()

        metered.log_entries_for(gateway.request("localhost", "/api/version"))
        calls = [
            entry for entry in metered.entries("team", 1) if (entry.get("reserved_units") or 0) > 1
        ]
        assert [call["units"] for call in calls[: len(tokens)]] == [max(1, used) for used in tokens]
