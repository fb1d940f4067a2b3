"""Runs OpenAI's and Anthropic's own clients, which the tests download, through a gateway."""

import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.api.api_keys import make_key
from tests.support.apps.upstreams import Connection, per_request
from tests.support.gateways.budget_gateway import BudgetGateway, model
from tests.support.gateways.gateway import BASE_DOMAIN, Host, wait_until
from tests.support.paths import DATA_DIR
from tests.support.processes.third_party import ANTHROPIC, OPENAI, install

pytestmark = pytest.mark.external


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return install(tmp_path_factory.mktemp("packages"), OPENAI, ANTHROPIC)


@pytest.fixture(scope="module")
def metered(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BudgetGateway]:
    with BudgetGateway(tmp_path_factory.mktemp("gateway")) as running:
        yield running


def grants_access(metered: BudgetGateway, host: Host, key: str) -> bool:
    """Return whether a key grants access to an app."""
    return (
        metered.gateway.request(host.hostname, "/v1/models", "GET", f"X-Api-Key: {key}").status
        < 400
    )


def transcribe(connection: Connection) -> None:
    """Respond to each upload with a transcription that contains the upload's length."""
    while True:
        text = json.dumps({"text": str(len(connection.request().body))})
        connection.reply(text.encode(), "200 OK", "Content-Type: application/json")


def test_clients_need_only_a_base_url_and_a_key(
    metered: BudgetGateway, environment: dict[str, str]
) -> None:
    host = metered.app(callers=["keys"], limit=40, budget={"caller": 250_000})
    _, key = make_key(metered.gateway, host.app)
    wait_until(lambda: grants_access(metered, host, key), description="the key to be applied")
    url = f"http://127.0.0.1:{metered.gateway.port}"
    script = DATA_DIR / "models/clients.py"
    subprocess.run([sys.executable, script, url, host.hostname, key], env=environment, check=True)


def test_the_openai_client_works_with_catalogs(
    metered: BudgetGateway, environment: dict[str, str]
) -> None:
    chat = [{"id": "chat", "app": metered.cluster.host(per_request(model)).app}]
    studio = {
        "whisper": [{"id": "whisper", "app": metered.cluster.host(transcribe).app}],
        "gone": [{"id": "gone", "app": "nobody"}],
    }
    uploads = {"paths": {"POST /v1/audio/transcriptions": 5}}
    metered.put("models", catalog={"models": {"mirror": chat, "parrot": chat}})
    metered.put("private", catalog={"models": {"parrot": chat}}, callers=["keys"])
    metered.put("poor", catalog={"models": {"parrot": chat}}, budget={"caller": 130})
    metered.put("studio", catalog={"models": studio}, llm=uploads)
    url = f"http://127.0.0.1:{metered.gateway.port}"
    script = DATA_DIR / "models/catalog.py"
    subprocess.run([sys.executable, script, BASE_DOMAIN, url], env=environment, check=True)
