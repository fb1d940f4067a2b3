"""Suspending a whole tenant at a gateway with two workers."""

import pytest

from smartgw.cli.main import main
from tests.support.api.issuer import token
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import run_platform
from tests.support.in_process.local_plane import static_response_rules


def test_a_suspended_tenant_is_not_served_and_cannot_write(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with run_platform(processes={"workers": 2}) as platform:

        def smartgw(line: str, bearer: str = "") -> int:
            return main([*line.split(), "--endpoint", platform.url, "--token", bearer or token()])

        def expect(**expected: int) -> None:
            def statuses() -> dict[str, int]:
                return {
                    app: platform.gateway.request(f"{app}.{BASE_DOMAIN}").status for app in expected
                }

            wait_until(lambda: statuses() == expected, description=statuses)

        apps = {
            "shop": {"tenant": "acme", "hostnames": ["shop.example.com"]},
            "off": {"tenant": "acme", "state": "suspended"},
            "other": {"tenant": "beta"},
        }
        rules = {app: static_response_rules("ok") for app in apps}
        platform.call_ok("POST", "changes?wait=30", {"apps": apps, "rules": rules})
        acme_token = token(tenants=["acme"])
        two_tenant_token = token(tenants=["acme", "beta"])
        assert smartgw("tenants set acme --apps 5") == 0
        assert smartgw("tenants suspend acme") == 0
        expect(shop=503, off=503, other=200)
        assert b"app_suspended" in platform.gateway.request("shop.example.com").body
        capsys.readouterr()
        assert smartgw("apps") == 0
        rows = [line.split() for line in capsys.readouterr().out.splitlines()]
        assert ["shop", "acme", "suspended"] in [row[:3] for row in rows]
        assert sum("(tenant_suspended)" in row for row in rows) == 2, "only the apps of acme"
        assert smartgw("apps show shop", acme_token) == 0
        assert 'Tenant "acme" is suspended' in capsys.readouterr().out
        assert smartgw("apps resume shop") == 0
        assert 'Tenant "acme" is suspended' in capsys.readouterr().out

        assert smartgw("tenants suspend acmee") == 1
        assert platform.call("GET", "tenants/acmee").status == 404
        assert smartgw("tenants suspend beta") == smartgw("tenants resume beta") == 0

        for bearer in (acme_token, two_tenant_token):
            for method, path, body in (
                ("PUT", "apps/new", {"tenant": "acme"}),
                ("PUT", "apps/shop", {"tenant": "beta" if bearer == two_tenant_token else "acme"}),
                ("DELETE", "apps/shop/rules", None),
                ("PUT", "secrets/s?tenant=acme", {"value": "v"}),
                ("POST", "keys", {"apps": ["*"], "tenant": "acme"}),
                ("POST", "changes", {"rules": {"shop": static_response_rules("changed")}}),
            ):
                answer = platform.call(method, path, body, bearer)
                assert answer.outcome == (403, "not_allowed"), (path, answer.body)
                assert "To have it resumed, contact support." in answer.body["error"]["message"]
        assert smartgw("tenants resume acme", acme_token) != 0
        platform.call_ok("GET", "apps/shop", token=acme_token)
        platform.call_ok(
            "PUT", "apps/other/rules", static_response_rules("changed"), two_tenant_token
        )

        # Neither rewriting the record nor creating a new app bypasses the suspension.
        assert platform.call_ok("PUT", "tenants/acme", {"apps": 6})["suspended"]
        platform.call_ok("PUT", "apps/late?wait=30", {"tenant": "acme"})
        assert b"app_suspended" in platform.gateway.request(f"late.{BASE_DOMAIN}").body
        assert platform.call("PUT", "tenants/default", {"suspended": True}).status == 400

        assert smartgw("tenants resume acme") == 0
        expect(shop=200, off=503, other=200)
        assert platform.call_ok("GET", "tenants/acme")["apps"] == 6
        platform.call_ok("PUT", "apps/new", {}, acme_token)
