"""A gateway applies a write to its own traffic before responding to the write."""

from pathlib import Path

from tests.support.gateways.plugin_gateway import PluginGateway


def test_next_request_uses_the_new_rules(tmp_path: Path) -> None:
    """The next request uses the new rules, even though rules compile incrementally."""
    with PluginGateway(tmp_path, {"processes": {"workers": 2}}) as plugged:
        host = plugged.app([])
        for status in (401, 402, 403, 404, 405):
            routes = [
                {"name": f"page-{number}", "match": [{"path": f"/{status}/{number}"}]}
                for number in range(60)
            ]
            rules = {"routes": routes, "plugins": [{"respond": {"status": status}}]}
            plugged.put(host.app, "/rules", rules)
            assert plugged.gateway.request(host.hostname, f"/{status}/0").status == status
