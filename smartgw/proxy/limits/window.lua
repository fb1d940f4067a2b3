-- Charges units to windows and quotas that several gateway processes share.
-- The same arithmetic as window.py, which says what it means; tests hold the two together.
--
-- KEYS: one for each budget. ARGV: five for each:
-- 1. The limit.
-- 2. The span in microseconds, 0 for a day (UTC), -1 for a bucket, or -2 for a calendar month.
-- 3. The units, or 0 to only read the budget.
-- 4. 0, or the time of an earlier charge that these units correct. For a window, positive units
--    with a time report requests that were already admitted at that time. For a day or a month, a
--    negative number is a floor for the usage: -(units * FLOOR_DAYS + last day % FLOOR_DAYS).
-- 5. How many of the following budgets are charged together with this one, all or none.
-- Optionally followed by: the prefix of the keys that count each tenant's keys; the maximum number
-- of keys of a tenant; and for each group its tenant, or '' if its keys are not counted.
-- Returns the store's time and, for each such group: the wait in microseconds (0: taken, -1: never
-- fits, -2: a key holds something else, or the tenant has too many keys); then for each budget: the
-- units used, when that changes.

local floor, ceil, min, max = math.floor, math.ceil, math.min, math.max
local byte, char, sub = string.byte, string.char, string.sub
local KEYS, ARGV, tonumber, type = KEYS, ARGV, tonumber, type
local DAY = 86400000000
local MONTH, MONTH_SPAN = 31 * DAY, -2
local FLOOR_DAYS, MAX_QUOTA_UNITS = 1024, 2 ^ 42
local HEAD = 26 -- bytes of '<BddI4I4B'
local BUCKET, PARTS = -1, 60000 -- a unit of a bucket has so many parts
local MOST = 4294967295
local BUCKET_LIFE = 64000 -- milliseconds that a tenant's bucket is kept at least

local clock = redis.call('TIME')
local now = clock[1] * 1000000 + clock[2]

-- Numbers the periods of a length. A calendar month gets the number of its last day.
local function period_index(period, at)
  if period ~= MONTH then return floor(at / period) end
  -- Years start in March here, so that a leap day ends a cycle of 1461 days. Valid until 2100.
  local day = floor(at / DAY)
  local in_cycle = (day + 671) % 1461
  local year = min(floor(in_cycle / 365), 3)
  local in_year = in_cycle - 365 * year
  local month = floor((5 * in_year + 2) / 153)
  local next_month = min(floor((153 * (month + 1) + 2) / 5), year == 3 and 366 or 365)
  return day + next_month - in_year - 1
end

local function settle(s)
  local span, cell, place = s.span, s.cell, s.place
  local at = now
  if at < s.newest then
    local back = floor((s.newest - at) / cell) * cell
    s.newest = s.newest - back
    s.due = s.due - back
    s.moved = back > 0
    at = s.newest
  end
  s.at = at
  if at < s.due then return end
  local edge = at - span
  if s.newest <= edge or s.used == 0 then
    s.used, s.count, s.packed = 0, 0, ''
    return
  end
  if s.packed == '' then
    -- The window has been lengthened since the key was written.
    s.due = s.newest + span
    return
  end
  local packed, used = s.packed, s.used
  local stamp = s.due - span
  local start = stamp - byte(packed, 2) * place
  local i = 1
  while stamp <= edge do
    used = used - byte(packed, i + 2)
    i = i + 3
    if i > #packed then
      stamp = s.newest
      break
    end
    local gap, within = byte(packed, i, i + 1)
    start = start + gap * cell
    stamp = start + within * place
  end
  s.used, s.packed, s.due = used, sub(packed, i), stamp + span
end

local function bucket(key, value, limit)
  local used, at, moved, written = 0, floor(now / 1000), false, nil
  if value then
    if #value ~= 17 or byte(value) ~= 66 then return nil end
    local _, before
    _, used, before = struct.unpack('<Bdd', value)
    used = min(used, 11 * limit * PARTS)
    if at > before then used = max(0, used - (at - before) * limit) end
    -- Another capacity may count from the next call on.
    moved = at ~= before
    written = before * 1000
  end
  return {key = key, span = BUCKET, parts = used, at = at, used = ceil(used / PARTS), moved = moved,
    written = written}
end

-- Changed windows, by key. A batch often charges one key many times, as in a page load, so a window
-- is written only once, at the end of the call.
local unwritten = {}

-- A bitmap for each window-length period marks the callers of apps that have used more than the
-- tolerance of their limit. See deferred.py.
local MAX_EXACT_LIMIT, TOLERANCE_DIVISOR, BITMAP_BYTES = 100, 50, 4096
local bitmaps = {}

local function mark_if_heavy(s)
  if s.limit <= MAX_EXACT_LIMIT or s.used <= s.limit / TOLERANCE_DIVISOR then return end
  local prefix = string.match(s.key, '^([^}]*}:)app ')
  if not prefix then return end
  local index = tonumber(sub(redis.sha1hex(s.key), 1, 4), 16) % (8 * BITMAP_BYTES)
  local at, mask = floor(index / 8) + 1, 2 ^ (index % 8)
  local current = floor(now / s.span)
  for period = current, current + 1 do
    local key = prefix .. 'heavy ' .. period
    local bitmap = bitmaps[key] or redis.pcall('GET', key)
    if type(bitmap) ~= 'string' or #bitmap ~= BITMAP_BYTES then
      bitmap = string.rep('\0', BITMAP_BYTES)
    end
    local bits = byte(bitmap, at)
    if bit.band(bits, mask) == 0 then
      bitmap = sub(bitmap, 1, at - 1) .. char(bits + mask) .. sub(bitmap, at + 1)
      redis.call('SET', key, bitmap, 'PX', ceil(((period + 1) * s.span - now) / 1000))
    end
    bitmaps[key] = bitmap
  end
end

local function write_window(s)
  mark_if_heavy(s)
  redis.call('SET', s.key,
    struct.pack('<BddI4I4B', 87, s.newest, s.due, s.used, s.count, s.gap) .. s.packed,
    'PX', ceil(s.span / 1000) + 1000)
end

-- The checks of a group must not share a state, so only a check that is `alone` reuses one.
local function load(key, span, limit, alone)
  local changed = unwritten[key]
  if changed then
    if alone and changed.span == span then
      changed.written, changed.moved = changed.newest, false
      settle(changed)
      return changed
    end
    write_window(changed)
    unwritten[key] = nil
  end
  local value = redis.pcall('GET', key)
  if not value then
    value = nil
  elseif type(value) ~= 'string' then
    return nil
  end
  if span == BUCKET then return bucket(key, value, limit) end
  if span <= 0 then
    local period = span == MONTH_SPAN and MONTH or DAY
    local current, day, used = period_index(period, now), 0, 0
    if value then
      if #value ~= 17 or byte(value) ~= 81 then return nil end
      local _
      _, day, used = struct.unpack('<Bdd', value)
    end
    local written = value and day * DAY
    if current > day then day, used = current, 0 end
    -- From here on, both kinds of quota have the span 0, and `day` is the last day of the period.
    return {key = key, span = 0, period = period, day = day, used = used, written = written}
  end
  local place = ceil(span / 60000)
  -- Listing every field saves Lua from growing the table twice.
  local s = {key = key, span = span, place = place, cell = place * 250, newest = 0, due = 0,
    used = 0, count = 0, gap = 0, packed = '', at = now, written = false, moved = false,
    limit = 0, units = 0, taken = 0}
  if value then
    if #value < HEAD or byte(value) ~= 87 then return nil end
    local _
    _, s.newest, s.due, s.used, s.count, s.gap = struct.unpack('<BddI4I4B', value)
    s.packed = sub(value, HEAD + 1)
    if #s.packed % 3 ~= 0 or (s.packed == '') ~= (s.used == s.count) then return nil end
    s.written = s.newest
    settle(s)
  end
  return s
end

local function wait(s, units, limit)
  local over = s.used + units - limit
  if units <= 0 or over <= 0 then return 0 end
  if units > limit then return -1 end
  if s.span == BUCKET then return ceil((s.parts + (units - limit) * PARTS) / limit) * 1000 end
  if s.span == 0 then return (s.day + 1) * DAY - now end
  local packed = s.packed
  local stamp = s.due - s.span
  if packed ~= '' then
    local start = stamp - byte(packed, 2) * s.place
    local i = 1
    while true do
      over = over - byte(packed, i + 2)
      if over <= 0 then break end
      i = i + 3
      if i > #packed then
        stamp = s.newest
        break
      end
      local gap, within = byte(packed, i, i + 1)
      start = start + gap * s.cell
      stamp = start + within * s.place
    end
  end
  return stamp + s.span - now
end

local function reset(s, limit)
  if s.used == 0 then return 0 end
  if s.span == 0 then return (s.day + 1) * DAY - now end
  if s.span == BUCKET then
    local left = max(0, limit - s.used)
    return ceil((s.parts - (limit - left - 1) * PARTS) / limit) * 1000
  end
  if s.used > limit and limit > 0 then return wait(s, 1, limit) end
  return s.due - now
end

local function pack_cell(gap, within, count)
  local packed = ''
  while count > 0 do
    packed = packed .. char(gap, within, min(count, 255))
    count = count - 255
    gap = 0
  end
  return packed
end

local function add(s, units)
  s.used = min(s.used + units, s.span == 0 and MAX_QUOTA_UNITS or MOST)
  if s.span == 0 then return end
  local at, cell = s.at, s.cell
  local index, before = floor(at / cell), floor(s.newest / cell)
  if s.count > 0 and index == before then
    s.count = s.count + units
    s.newest = at
    if s.packed == '' then s.due = at + s.span end
    return
  end
  if s.count > 0 then
    local within = ceil((s.newest - before * cell) / s.place)
    if s.packed == '' then
      s.due = before * cell + within * s.place + s.span
      s.gap = 0
    end
    s.packed, s.gap = s.packed .. pack_cell(s.gap, within, s.count), 0
  end
  if s.packed ~= '' then
    s.gap = s.gap + index - before
  else
    s.due = at + s.span
    s.gap = 0
  end
  s.newest, s.count = at, units
end

-- Adds units that were admitted at an earlier time, so that they leave the window on time.
local function backdate(s, units, at)
  if at <= s.at - s.span then return end
  local index, following = floor(at / s.cell), floor(s.newest / s.cell)
  if s.used == 0 or index >= following then
    s.at = max(at, s.newest)
    return add(s, units)
  end
  s.used = min(s.used + units, MOST)
  -- Walk back over the later cells. The entry that ends at byte `last` is in cell `preceding`.
  local packed, last, preceding = s.packed, #s.packed, following - s.gap
  while last > 0 and preceding > index do
    following, preceding, last = preceding, preceding - byte(packed, last - 2), last - 3
  end
  local later = ''
  if last == #packed then
    s.gap = following - index
  else
    later = char(following - index) .. sub(packed, last + 2)
  end
  local within = ceil((at - index * s.cell) / s.place)
  while last > 0 and preceding == index do
    local gap, position, count = byte(packed, last - 2, last)
    within, units = max(within, position), units + count
    preceding, last = preceding - gap, last - 3
  end
  if last == 0 then
    preceding = index
    s.due = index * s.cell + within * s.place + s.span
  end
  s.packed = sub(packed, 1, last) .. pack_cell(index - preceding, within, units) .. later
end

local function refund(s, units, at)
  units = min(units, s.used)
  if s.span == 0 then
    if period_index(s.period, at) == s.day then s.used = s.used - units end
    return
  end
  if floor(at / s.cell) == floor(s.newest / s.cell) and s.count >= units then
    s.count = s.count - units
    s.used = s.used - units
    return
  end
  while units > 0 and s.packed ~= '' do
    local packed = s.packed
    local gap, within, count = byte(packed, 1, 3)
    local taken = min(units, count)
    units = units - taken
    s.used = s.used - taken
    if taken < count then
      s.packed = char(gap, within, count - taken) .. sub(packed, 4)
    elseif #packed == 3 then
      s.packed = ''
      s.due = s.newest + s.span
    else
      local next_gap, next_within = byte(packed, 4, 5)
      local start = s.due - s.span - within * s.place + next_gap * s.cell
      s.packed = sub(packed, 4)
      s.due = start + next_within * s.place + s.span
    end
  end
  s.count = s.count - units
  s.used = s.used - units
end

local function change(s)
  if s.span == BUCKET then
    s.parts = min(max(0, s.parts + s.units * PARTS), 11 * s.limit * PARTS)
    s.used = ceil(s.parts / PARTS)
  elseif s.units > 0 and s.taken > 0 and s.span > 0 then
    backdate(s, s.units, min(s.taken, s.at))
  elseif s.units > 0 then
    add(s, s.units)
  else
    refund(s, -s.units, s.taken)
  end
end

-- A tenant's keys expire by themselves, so they are counted by the period of their last write. A
-- period is at least as long as a key lives, so only the current and the previous one have live keys.
-- The count includes expired keys until their period is over.
local COUNT_PREFIX, MAX_KEYS = ARGV[5 * #KEYS + 1], tonumber(ARGV[5 * #KEYS + 2])
local COUNT_FORMAT, COUNT_BYTES = '<ddI4I4', 24
local key_counts = {}

local function period_of(s)
  if s.span == 0 then return s.period end
  local life, period = s.span == BUCKET and BUCKET_LIFE * 1000 or s.span, 1000000
  while period < life do period = period * 2 end
  return period
end

local function key_count(tenant)
  local count = key_counts[tenant]
  if count then return count end
  count = {total = 0, periods = {}}
  key_counts[tenant] = count
  local value = redis.pcall('GET', COUNT_PREFIX .. tenant)
  if type(value) ~= 'string' or #value % COUNT_BYTES ~= 0 then return count end
  for at = 1, #value, COUNT_BYTES do
    local period, index, current, previous = struct.unpack(COUNT_FORMAT, value, at)
    local age = period_index(period, now) - index
    if age == 1 and period ~= DAY then
      current, previous = 0, current
    elseif age > 0 then
      current, previous = 0, 0
    end
    count.periods[period] = {current = current, previous = previous}
    count.total = count.total + current + previous
  end
  return count
end

local function count_key(s, tenant)
  local period = period_of(s)
  local age = s.written and period_index(period, now) - period_index(period, s.written)
  if age and age <= 0 then return end
  local count = key_count(tenant)
  local keys = count.periods[period] or {current = 0, previous = 0}
  count.periods[period], count.changed = keys, true
  keys.current = keys.current + 1
  if age == 1 and keys.previous > 0 then
    keys.previous = keys.previous - 1
  else
    count.total = count.total + 1
  end
end

local function save_key_counts()
  for tenant, count in pairs(key_counts) do
    if count.changed then
      local value, longest = '', 0
      for period, keys in pairs(count.periods) do
        if keys.current + keys.previous > 0 then
          value = value
            .. struct.pack(COUNT_FORMAT, period, period_index(period, now), keys.current, keys.previous)
          longest = max(longest, period)
        end
      end
      redis.call('SET', COUNT_PREFIX .. tenant, value, 'PX', 2 * longest / 1000)
    end
  end
end

local function save(s, tenant)
  if tenant then count_key(s, tenant) end
  if s.span == BUCKET and s.parts == 0 and not tenant then
    redis.call('DEL', s.key)
  elseif s.span == BUCKET then
    -- A tenant's bucket that came and went with every call would be counted many times.
    local life = s.parts == 0 and 0 or ceil(s.parts / s.limit) + 1000
    redis.call('SET', s.key, struct.pack('<Bdd', 66, s.parts, s.at),
      'PX', tenant and max(life, BUCKET_LIFE) or life)
  elseif s.span == 0 then
    local left = (s.day + 1) * DAY - now
    redis.call('SET', s.key, struct.pack('<Bdd', 81, s.day, s.used),
      'PX', ceil(left / 1000) + 1000)
  else
    unwritten[s.key] = s
  end
end

local out = {now}
local n = 1
local first = 1
local group = {}
local tenant_at = 5 * #KEYS + 2
while first <= #KEYS do
  local last = first + tonumber(ARGV[5 * first])
  local verdict = 0
  tenant_at = tenant_at + 1
  local tenant = ARGV[tenant_at] ~= '' and ARGV[tenant_at]
  for i = first, last do
    local limit = tonumber(ARGV[5 * i - 4])
    local s = load(KEYS[i], tonumber(ARGV[5 * i - 3]), limit, first == last)
    if not s then
      verdict = -2
      break
    end
    s.limit, s.units, s.taken = limit, tonumber(ARGV[5 * i - 2]), tonumber(ARGV[5 * i - 1])
    if s.taken < 0 then
      local spent, day = floor(-s.taken / FLOOR_DAYS), -s.taken % FLOOR_DAYS
      if spent > s.used and day == s.day % FLOOR_DAYS then s.used, s.moved = spent, true end
      s.taken = 0
    end
    group[i] = s
    -- A budget's correction is always written, because its call was already served.
    local is_new = not s.written and s.units > 0 and (s.taken == 0 or s.span > 0)
    if tenant and is_new and key_count(tenant).total >= MAX_KEYS then
      verdict = -2
      break
    end
    local more = s.taken > 0 and 0 or wait(s, s.units, limit)
    if more == -1 or verdict >= 0 and more > verdict then verdict = more end
  end
  n = n + 1
  out[n] = verdict
  for i = first, last do
    local s = group[i]
    if verdict == -2 then
      out[n + 1], out[n + 2] = 0, 0
    else
      if verdict == 0 and s.units ~= 0 then
        change(s)
        save(s, tenant)
      elseif s.moved then
        -- Else a refused caller's wait would begin anew with each try, after a step of the clock.
        save(s, tenant)
      end
      out[n + 1], out[n + 2] = s.used, reset(s, s.limit)
    end
    n = n + 2
  end
  first = last + 1
end
for _, s in pairs(unwritten) do write_window(s) end
save_key_counts()
return out
