"""The example backend of the previews guide, with two gateways and `smartgw host directory`.

Run with `-s` to see the measurements.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.guides.previews import CREATE_REPOSITORY
from tests.support.hosts.container_agent import agent_options
from tests.support.hosts.waking import CROWD, send_crowd, two_gateways, wait_for_state
from tests.support.paths import REPO
from tests.support.processes.servers import free_port

pytestmark = [pytest.mark.extended, pytest.mark.needs("git")]

BACKEND = [sys.executable, str(REPO / "infra/examples/previews/backend.py")]


@contextmanager
def running(*command: str) -> Iterator[None]:
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()


def test_a_preview_wakes_once_sleeps_and_leaves_nothing_when_it_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    subprocess.run(CREATE_REPOSITORY, shell=True, check=True)
    Path("apps").mkdir()
    port, app = free_port(), "pr-new-cart"
    log = Path("previews", app, "log")
    with two_gateways(tmp_path) as gateways:
        api = gateways[0]
        endpoint = f"http://127.0.0.1:{api.internal_port}"
        policy = {"plugins": [{"headers": {"response": {"set": {"X-Preview": "yes"}}}}]}
        status, body = api.internal("/api/v3/policies/reviewers", "PUT", policy)
        assert status == 201, body
        hook = {"url": f"http://127.0.0.1:{port}/", "events": ["app"]}
        status, body = api.internal("/api/v3/webhooks", "POST", hook)
        assert status == 201, body
        monkeypatch.setenv("WEBHOOK_SECRET", json.loads(body)["secret"])
        monkeypatch.setenv("SMARTGW_ENDPOINT", endpoint)
        monkeypatch.setenv("SMARTGW_TOKEN", api.operator_token())
        monkeypatch.setenv("REPOSITORY", f"file://{tmp_path}/shop")
        monkeypatch.setenv("LISTEN_ADDRESS", "127.0.0.1")
        agent = [
            "-m",
            "smartgw",
            "host",
            "directory",
            *agent_options(api, tmp_path, "pr-*"),
            "apps",
        ]

        def change(**fields: object) -> None:
            assert api.internal(f"/api/v3/apps/{app}?wait=10", "PATCH", fields)[0] == 200

        with running(sys.executable, *agent), running(*BACKEND, "listen", str(port)):
            try:
                subprocess.run([*BACKEND, "deploy", "new-cart"], check=True)
                change(sleep_after=3)
                wait_until(lambda: all(each.hosts() for each in gateways))
                with closing(HTTPConnection("127.0.0.1", port)) as unsigned:
                    event = {"type": "app.wanted", "data": {"app_id": app}}
                    unsigned.request("POST", "/", json.dumps(event))
                    assert unsigned.getresponse().status == 401
                for starts in (1, 2, 3):
                    wait_for_state(gateways, app, "sleeping")
                    wait_until(lambda: log.read_text().count("stopped") == starts - 1)  # noqa: B023
                    statuses, seconds = send_crowd(gateways, app)
                    assert statuses == {200: CROWD}
                    assert log.read_text().count("listening") == starts
                    assert log.read_text().count("POST") == starts * CROWD // 2
                    print(f"\nThe first response came after {seconds:.2f} s")

                change(expire_after=1)
                wait_until(lambda: not log.parent.exists(), timeout=120)
                assert not os.listdir("apps")
                assert api.request(f"{app}.{BASE_DOMAIN}").status == 404
                subprocess.run([*BACKEND, "deploy", "new-cart"], check=True)
                wait_for_state(gateways, app, "sleeping")
                assert api.request(f"{app}.{BASE_DOMAIN}").status == 200
                # This is usually too soon for the app's status to have shown a healthy host.
                os.killpg(int(log.with_name("pid").read_text()), signal.SIGKILL)
                assert api.request(f"{app}.{BASE_DOMAIN}").status == 200
            finally:
                subprocess.run([*BACKEND, "remove", "new-cart"], check=True)
    assert not os.listdir("apps")
    assert not os.listdir("previews")
