"""`redis.max_keys_per_tenant` on a real gateway."""

from ipaddress import IPv4Address

from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.generations import metric
from tests.support.gateways.tenant_gateways import run_platform
from tests.support.in_process.local_plane import static_response_rules
from tests.support.processes.servers import Valkey

QUOTA = 1_000


def test_callers_beyond_a_tenants_quota_are_counted_locally() -> None:
    with (
        Valkey() as valkey,
        run_platform(
            redis={"servers": [valkey.url], "timeout": 1, "max_keys_per_tenant": QUOTA},
            proxy={"trusted_proxies": ["127.0.0.1/32"]},
        ) as platform,
    ):
        gateway = platform.gateway
        for tenant in ("noisy", "quiet"):
            # With such a small limit, every request waits for Redis.
            platform.call_ok("PUT", f"apps/{tenant}", {"tenant": tenant, "limit": 5})
            platform.call_ok("PUT", f"apps/{tenant}/rules?wait=30", static_response_rules("ok"))
        wait_until(lambda: metric(gateway, "smartgw_redis_up"))

        def count_local_fallbacks(app: str, callers: range) -> float:
            name = "smartgw_rate_limit_local_fallbacks_total"
            before = metric(gateway, name)
            for number in callers:
                caller = f"X-Forwarded-For: {IPv4Address('198.18.0.1') + number}"
                assert gateway.request(f"{app}.{BASE_DOMAIN}", "/", "GET", caller).status == 200
            return metric(gateway, name) - before

        assert count_local_fallbacks("noisy", range(QUOTA + 10)) == 10
        assert count_local_fallbacks("quiet", range(10)) == 0
