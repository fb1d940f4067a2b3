"""A backup brings back a deleted app while the gateway keeps running."""

import pytest

from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.processes.programs import run


@pytest.mark.smoke
def test_a_restore_brings_back_a_deleted_app(gateway, tmp_path):
    def backup(*arguments):
        code, _, errors = run("backup", *arguments, "--config", str(gateway.config))
        assert code == 0, errors

    def visit():
        return gateway.request(f"shop.{BASE_DOMAIN}")

    rules = {"plugins": [{"respond": {"status": 200, "body": "open"}}]}
    change = {"apps": {"shop": {}}, "rules": {"shop": rules}}
    assert gateway.internal("/api/v3/changes?wait=30", "POST", change)[0] < 300
    backup("create", str(tmp_path / "monday.backup"))
    assert gateway.internal("/api/v3/apps/shop?wait=30&force=true", "DELETE")[0] < 300
    assert visit().status == 404
    backup("restore", str(tmp_path / "monday.backup"), "--force")
    wait_until(lambda: visit().body == b"open")
