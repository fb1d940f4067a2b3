"""`smartgw init --set` while the shared state is briefly unavailable."""

import json
from pathlib import Path

import pytest

from smartgw.client.client import ApiClient, ApiEndpoint, ApiResponse
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.init import shared_settings


def test_transient_errors_are_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    responses = [
        ApiResponse(503, None, None),
        ApiResponse(409, {"error": {"reason": "conflict"}}, None),
        ApiResponse(200, {}, None),
    ]
    api = ApiClient(ApiEndpoint("127.0.0.1:1"))
    monkeypatch.setattr(api, "request", lambda *_: responses.pop(0))
    monkeypatch.setattr(shared_settings, "_RETRY_SECONDS", 0)
    directory = MachineDirectory(tmp_path)
    directory.set_options.parent.mkdir(exist_ok=True)
    shared_settings.apply_changes(api, directory, {"limits.headers": 50}, defaults=None)
    assert not responses
    assert json.loads(directory.set_options.read_text()) == {"limits.headers": 50}
