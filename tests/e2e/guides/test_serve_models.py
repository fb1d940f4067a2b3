"""Follows the model guide with llama.cpp and the official OpenAI clients, which it downloads."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.guides.guide_packages import without_systemd
from tests.support.guides.guide_shell import export, fill, run_failing
from tests.support.guides.reader import (
    EXTERNAL_MARKS,
    Command,
    Guide,
    Operator,
    documented_commands,
    follow,
)
from tests.support.paths import DATA_DIR, REPO
from tests.support.processes.third_party import GGUF, OPENAI, install, npm_install

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("llama-server", "node", "npm")]

EXAMPLE = REPO / "infra/examples/models"
REPLY = '"completion_tokens":50'
NODE_CLIENT = """\
import OpenAI from "openai";

const client = new OpenAI({ baseURL: "https://models.apps.example.com/v1" });
const reply = await client.chat.completions.create({
  model: "qwen",
  messages: [{ role: "user", content: "Hello!" }],
  max_tokens: 50,
});
console.log(reply.choices[0].message.content);
"""


def prepare_model_and_clients(operator: Operator, packages: Path) -> None:
    environment = install(packages, OPENAI, GGUF)
    model = operator["gpu-1"].disk / "home/model.gguf"
    script = DATA_DIR / "models/tiny_model.py"
    subprocess.run([sys.executable, script, model], env=environment, check=True)
    operator["gpu-1"].env["LLAMA_ARG_THREADS"] = "1"

    laptop = operator["laptop"]
    home = laptop.disk / "home"
    npm_install(home, "openai@6.49.0")
    laptop.env["PYTHONPATH"] = str(packages)
    laptop.env["NODE_EXTRA_CA_CERTS"] = str(operator.internet.trust)


def create_key(operator: Operator, command: Command) -> str:
    return str(re.findall(r"sgw_\w+", operator.run(command))[0])


def run_clients(operator: Operator, guide: Guide) -> None:
    operator.save("laptop", "chat.py", guide.file("chat.py"))
    operator.save("laptop", "chat.mjs", NODE_CLIENT)
    operator.run(guide.next("venv"))
    for command in (guide.next("chat.py"), Command("node chat.mjs", "laptop")):
        assert len(operator.run(command)) >= 50


def check_prompt_lists(operator: Operator) -> None:
    """A list of prompts is charged in full, although llama.cpp never reports a total."""
    for stream in (False, True):
        key = operator.type("gw-1", "smartgw api-keys create --app models").split()[0]
        body = {"model": "qwen", "prompt": ["a " * 20] * 8, "max_tokens": 1, "stream": stream}
        call = (
            "curl https://models.apps.example.com/v1/completions "
            f"-H 'Authorization: Bearer {key}' --json '{json.dumps(body)}'"
        )
        response = operator.repeat(Command(call, "laptop"), '"prompt_tokens"')
        prompt_tokens = int(re.findall(r'"prompt_tokens":(\d+)', response)[0])
        report = operator.repeat(Command(f"smartgw usage --caller {key} --json", "gw-1"), "qwen")
        assert json.loads(report)["total"]["units"] >= 8 * (prompt_tokens + 1)


def check_example(operator: Operator, call: Command) -> None:
    """Apply the example while `qwen-gpu` is down, and check that the spare deployment responds."""
    operator.save("gw-1", "models.toml", (EXAMPLE / "models.toml").read_text())
    for command in documented_commands((EXAMPLE / "README.md").read_text()):
        operator.type("gw-1", command.line)
    operator.type("gw-1", "smartgw invite host --app qwen-spare")
    operator.start(Command("smartgw host http://127.0.0.1:8000 --join TOKEN", "gpu-1"))
    operator.repeat(call, REPLY)
    assert "unauthorized" in operator.get("models.apps.example.com")


def test_calls_need_a_key_and_a_budget(operator: Operator, tmp_path: Path) -> None:
    """The model is reachable only through its catalog."""
    prepare_model_and_clients(operator, tmp_path / "packages")
    operator.install()
    with follow("models/serve-models.md") as guide:
        assert "warning" not in operator.run(guide.next("models create")).lower()
        operator.start(guide.next("llama-server")).wait_for("listening")
        operator.run(guide.next("invite host"))
        operator.start(without_systemd(guide.next("smartgw host"))).wait_for("qwen-gpu is ready")

        key = create_key(operator, guide.next("api-keys create"))
        export(operator, fill(guide.next("export"), "KEY", key))
        call = guide.next("chat/completions")
        assert "x-ratelimit-identity-quota-limit: 50000000" in operator.repeat(call, REPLY)
        run_clients(operator, guide)
        assert key.split("_")[1] in operator.repeat(guide.next("usage"), " 150 ")

        trial = Command("smartgw api-keys create trial --app models --day 200", "gw-1")
        trial_key = create_key(operator, trial)
        trial_call = Command(call.line.replace("$OPENAI_API_KEY", trial_key), "laptop")
        operator.repeat(trial_call, REPLY)
        operator.repeat(trial_call, "rate_limited")
        assert REPLY in operator.run(call)
        operator.type("gw-1", f"smartgw api-keys revoke {trial_key}")
        operator.repeat(trial_call, "credential_revoked")

        for reason in ("unauthorized", "unknown_operation", "unknown_host"):
            assert reason in operator.run(guide.next("curl"))
        direct_call = fill(guide.next(":8000"), "GPU_ADDRESS", operator["gpu-1"].address)
        assert "Failed to connect" in run_failing(operator, direct_call, status=7)
    status = operator.repeat(Command("smartgw status", "gw-1"), "CLUSTER")
    assert "catalog_bypassed" not in status
    check_prompt_lists(operator)

    operator.type("gw-1", "smartgw apps suspend qwen-gpu")
    operator.repeat(call, "no_capacity")
    check_example(operator, call)
