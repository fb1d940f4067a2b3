-- Leases a share of the rate limit tolerance to a process. See deferred.py.
--
-- KEYS: the table of leases; the prefix of the heavy caller bitmaps, which window.lua writes.
-- ARGV: the process's ID; the share that it holds; the sum of all shares; the window length in
-- microseconds.
-- Returns the store's time, the new share, and the bitmap, which is empty if no bit is set.

local FORMAT, BYTES = '<ddI4', 20
local LIFETIME = 3000000

local clock = redis.call('TIME')
local now = clock[1] * 1000000 + clock[2]
local id, held, whole, span = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[4])

-- Foreign data in a key must not stop all counting.
local function read(key)
  local value = redis.pcall('GET', key)
  return type(value) == 'string' and value or ''
end

local leases, free = {}, whole
local value = read(KEYS[1])
for at = 1, #value - BYTES + 1, BYTES do
  local holder, renewed_at, share = struct.unpack(FORMAT, value, at)
  if holder ~= id and math.abs(now - renewed_at) < LIFETIME then
    leases[#leases + 1] = string.sub(value, at, at + BYTES - 1)
    free = free - share
  end
end

-- One share stays free, so that the next process does not have to wait for the others to renew.
local share = math.max(0, math.min(free, math.floor(whole / (#leases + 2))))
-- Requests admitted under a larger share are reported only before the next renewal.
leases[#leases + 1] = struct.pack(FORMAT, id, now, math.max(share, held))
redis.call('SET', KEYS[1], table.concat(leases), 'PX', LIFETIME / 1000)

return {now, share, read(KEYS[2] .. math.floor(now / span))}
