"""Copies daily and monthly budgets between Valkey servers, so that they outlive the primary.

Other counters expire within minutes and are not copied. The format of a budget is defined in
`proxy/limits/window.lua`: the letter Q, the last day of the period, and the units used.
"""

import asyncio
from typing import Final, cast

lazy from smartgw.proxy.limits.redis_client import RedisClient

_PAGE_SECONDS: Final = 5.0

# Returns the next cursor, and then the key, value and remaining milliseconds of each budget.
_READ: Final = """
local page = redis.call('SCAN', ARGV[1], 'COUNT', 500)
local out = {page[1]}
for _, key in ipairs(page[2]) do
  local value = redis.pcall('GET', key)
  if type(value) == 'string' and #value == 17 and value:byte() == 81 then
    out[#out + 1] = key
    out[#out + 1] = value
    out[#out + 1] = math.max(1, redis.call('PTTL', key))
  end
end
return out
"""
_WRITE: Final = """
for i = 2, #ARGV, 3 do
  local old = ARGV[1] == '1' and redis.pcall('GET', ARGV[i])
  local write = true
  if type(old) == 'string' and #old == 17 then
    local _, old_day, old_used = struct.unpack('<Bdd', old)
    local _, day, used = struct.unpack('<Bdd', ARGV[i + 1])
    write = day > old_day or (day == old_day and used > old_used)
  end
  if write then redis.call('SET', ARGV[i], ARGV[i + 1], 'PX', ARGV[i + 2]) end
end
"""


async def copy_budgets(source: RedisClient, target: RedisClient, *, keep_higher: bool) -> None:
    """Copy all budgets, in pages that are small enough not to delay requests.

    Args:
        keep_higher: Whether the target keeps its own count where that is higher.

    Raises:
        StoreError, TimeoutError: A server failed or did not respond.
    """
    cursor = b"0"
    while True:
        async with asyncio.timeout(_PAGE_SECONDS):
            cursor, *budgets = cast("list[bytes]", await source.eval(_READ, 0, cursor))
            if budgets:
                await target.eval(_WRITE, 0, int(keep_higher), *budgets)
        if cursor == b"0":
            return
