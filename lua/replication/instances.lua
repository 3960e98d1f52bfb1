#!lua flags=allow-oom
-- Records that an instance has checked this primary for lost writes, and lists the others (src/store/history/pause.rs).
--   KEYS[1] hash: instance -> '<run_id of the primary that it checked> <expiry, Unix ms>', and PAUSED and BLOCKED
--   ARGV[1] instance   ARGV[2] the primary's run_id
--   ARGV[3] how long to pause grants, ms   ARGV[4] the same if there is no list yet   ARGV[5] how long to block all locks, ms
--   ARGV[6] 1 to remove the instances that have not checked this primary
-- Returns {pause left in ms, block left in ms, {instance that has checked, ...}, {instance that has not, ...}}.

local PAUSED, BLOCKED = '!paused', '!blocked'
local ENTRY_MS, LIST_MS = 60000, 604800000

local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local fields, entries = redis.call('HGETALL', KEYS[1]), {}
for i = 1, #fields, 2 do entries[fields[i]] = fields[i + 1] end

local function write(field, value)
  redis.call('HSET', KEYS[1], field, value)
  redis.call('PEXPIREAT', KEYS[1], string.format('%.0f', now + LIST_MS))
end

-- Both fields always exist, so that the list outlasts its last instance.
local function extend(field, duration)
  local left = math.max(0, (entries[field] or 0) - now)
  if duration > left or not entries[field] then write(field, string.format('%.0f', duration > 0 and now + duration or 0)) end
  entries[field] = nil
  return math.max(left, duration)
end

local paused = extend(PAUSED, math.max(tonumber(ARGV[3]), fields[1] and 0 or tonumber(ARGV[4])))
local blocked = extend(BLOCKED, tonumber(ARGV[5]))
local checked, unchecked, is_due = {}, {}, true
for instance, entry in pairs(entries) do
  local run_id, expiry = string.match(entry, '^(%S*) (%d+)$')
  local has_checked = run_id == ARGV[2]
  if instance == ARGV[1] then
    is_due = not has_checked or expiry - now < ENTRY_MS / 2
  -- An entry for an earlier primary may have expired only because Redis was down.
  elseif has_checked and tonumber(expiry) < now or not has_checked and ARGV[6] == '1' then
    redis.call('HDEL', KEYS[1], instance)
  else
    table.insert(has_checked and checked or unchecked, instance)
    -- A crash can lose the new entry before the others have read it.
    if not entries[ARGV[1]] then redis.pcall('PUBLISH', 'cl:w:' .. instance, 'joined ' .. ARGV[1]) end
  end
end
if is_due then write(ARGV[1], string.format('%s %.0f', ARGV[2], now + ENTRY_MS)) end
return {paused, blocked, checked, unchecked}
