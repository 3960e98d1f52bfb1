#!lua flags=allow-oom
-- Maintains the marker that says whether this Redis may vote in a lock quorum. A server that may have lost data stays in
-- quarantine until every lease that it could have confirmed has expired. It then needs the others' high-water mark.
--   KEYS[1] marker, a hash without expiry:
--     run_id, settings  the Redis process and the quorum settings for which the marker is valid
--     promotion         as in shared/member.lua
--     database          its number, unless that is 0. Database 0 then has a copy of the marker.
--     max_lease         as in the settings
--     voting            '1' or '0'
--     mark              at least the highest fencing token committed here
--     quarantine, quarantine_end, seen_at   the quarantine's length and end, and the time of the last check
--   ARGV[4] run_id   ARGV[5] settings   ARGV[6] max_lease   ARGV[7] the length of a quarantine
--   ARGV[8] 'read'; 'check', which starts a quarantine if one is due; 'reset', which always does; or 'admit'
--   ARGV[9] for 'admit': the quarantine_end that had passed before ARGV[10], the others' mark, was read
--   ARGV[11] the database
-- Times and durations are in microseconds. Returns after {now,
--   'voting' or 'quarantined', mark, quarantine_end, run_id}
--   'unused', the same}: only for 'read', if a check would start a quarantine
--   'conflict', settings}: other instances use this server with these settings
--   'late'}

-- Other settings are accepted once no instance has checked the member for this long.
local IDLE = 5000000

local FIELDS = {'run_id', 'settings', 'voting', 'mark', 'max_lease', 'quarantine', 'quarantine_end', 'seen_at', 'promotion', 'database'}
local SETTINGS, MARK, SEEN_AT, DATABASE = 2, 4, 8, 10

local action, database = ARGV[8], ARGV[11] ~= 0 and text(ARGV[11])
local wanted = server_settings(ARGV[5], database)
local own_marker = call('HMGET', MARKER, unpack(FIELDS))
local server_marker = database and on_server_marker(database, 'HMGET', unpack(FIELDS)) or own_marker

local function conflict(marker, expected)
  local is_in_use = marker[SETTINGS] and marker[SETTINGS] ~= expected and math.abs(now - marker[SEEN_AT]) < IDLE
  return is_in_use and {now, 'conflict', marker[SETTINGS]}
end
local refusal = conflict(server_marker, wanted) or conflict(own_marker, ARGV[5])
if refusal then return refusal end

-- Locks may have been granted in another database. An earlier release wrote neither the copy nor the number.
local is_displaced = server_marker[SETTINGS] ~= wanted and (server_marker[SETTINGS] or own_marker[DATABASE])
local latest = is_displaced and server_marker[SETTINGS] and server_marker or own_marker
local run_id, settings, voting, _, max_lease, quarantine, quarantine_end, _, last_promotion = unpack(latest)
local mark = math.max(own_marker[MARK] or 0, server_marker[MARK] or 0)
quarantine, quarantine_end = tonumber(quarantine or 0), tonumber(quarantine_end or 0)

if run_id ~= ARGV[4] or settings ~= ARGV[5] or is_displaced or was_promoted_since(last_promotion) or action == 'reset' then
  if action == 'read' then return {now, 'unused', mark, quarantine_end, ARGV[4]} end
  -- Leases granted under the previous settings may be longer.
  local previous = voting == '1' and math.ceil(max_lease * ARGV[7] / ARGV[6]) or math.min(quarantine, quarantine_end - now)
  quarantine = math.max(ARGV[7], previous)
  voting, quarantine_end = '0', now + quarantine
elseif action == 'admit' and voting == '0' and quarantine_end == ARGV[9] then
  voting, mark = '1', math.max(mark, ARGV[10])
end
-- The clock may have jumped backward.
quarantine_end = math.min(quarantine_end, now + quarantine)

if action ~= 'read' then
  local fields = {
    'run_id', ARGV[4], 'promotion', promotion, 'max_lease', text(ARGV[6]), 'voting', voting, 'mark', text(mark),
    'quarantine', text(quarantine), 'quarantine_end', text(quarantine_end), 'seen_at', text(now),
  }
  on_server_marker(database, 'HSET', 'settings', wanted, unpack(fields))
  if database then call('HSET', MARKER, 'settings', ARGV[5], 'database', database, unpack(fields)) end
end
return {now, voting == '1' and 'voting' or 'quarantined', mark, quarantine_end, ARGV[4]}
