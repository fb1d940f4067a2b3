"""Runs the steps of docs/models-quickstart.md against a running demo."""

import http.client
import json
from collections.abc import Callable

from tests.support.gateway import wait_until
from tests.support.upstreams import Connection, Upstream
from tests.support.walkthroughs import Demo, read, shell_commands

PAGE = "models-quickstart.md"
ANSWER = "Hello from qwen"
_CHAT = "/v1/chat/completions"
_CALL = {"model": "qwen", "messages": [{"role": "user", "content": "Hello!"}]}
_COSTLY = {**_CALL, "user": "costly"}


def _model(connection: Connection) -> None:
    while True:
        tokens = 100_000 if b"costly" in connection.request().body else 5
        answer = {
            "choices": [{"index": 0, "message": {"role": "assistant", "content": ANSWER}}],
            "usage": {"prompt_tokens": tokens, "completion_tokens": 3},
        }
        connection.reply(json.dumps(answer).encode(), "200 OK", "Content-Type: application/json")


def follow_model_quickstart(demo: Demo, use_key: Callable[[str], None] = lambda _: None) -> None:
    """Run the page's commands, and check that requests are served and rejected as documented.

    Args:
        use_key: Called with the API key while its budget is still available.
    """

    def status(key: str, path: str = _CHAT, body: object = _CALL, **headers: str) -> int:
        connection = http.client.HTTPConnection(demo.cluster["http"], timeout=60)
        if key:
            headers["Authorization"] = f"Bearer {key}"
        try:
            method = "DELETE" if path == "/api/delete" else "POST"
            connection.request(method, path, json.dumps(body), headers)
            return connection.getresponse().status
        finally:
            connection.close()

    server = Upstream(_model)
    demo.ports["8000"] = str(server.port)
    try:
        results = [demo.type(line) for line in shell_commands(read(PAGE))]
        assert [code for code, _ in results] == [0, 0, 0], results
        assert '"qwen-gpu" is internal' in results[0][1]
        key = results[-1][1].split()[0]
        # Until the gateway has applied the catalog, it does not require a key.
        wait_until(lambda: status("") == 401, timeout=60, description="a key is required")
        wait_until(lambda: status(key) == 200, timeout=60, description="the model answers")
        log = demo.folder / "background.log"
        wait_until(
            lambda: "qwen-gpu is ready" in log.read_text(), timeout=60, description=log.read_text
        )
        use_key(key)
        assert status("sgw_wrong") == 401
        assert status(key, Host="qwen-gpu.smart-app.localhost") == 404
        for app in ("models", "qwen-gpu"):
            assert status(key, "/api/delete", Host=f"{app}.smart-app.localhost") == 404
        assert "catalog_bypassed" not in demo.type("./run smartgw status")[1]
        wait_until(
            lambda: status(key, body=_COSTLY) == 429, timeout=60, description="the budget is spent"
        )
    finally:
        server.close()
