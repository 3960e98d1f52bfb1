-- Helpers for the general path of every script. Every script takes
--   ARGV[1] not_after     microseconds on Redis's clock past which the call does nothing
--   ARGV[2] highest_seen  the highest fencing token that the calling service has seen
--   ARGV[3] memory        milliseconds for which tokens are remembered after their grant ended
-- and returns {now, kind, ...}: now in microseconds on Redis's clock, kind a word. The kind 'late' means
-- that not_after had passed and that nothing was done. Times are whole microseconds, which a Lua number
-- holds exactly up to 2^53, the year 2255. Redis writes numbers that it is called with out in full; elsewhere they turn
-- into text only through `text`, since tostring() would round them.

-- The helpers are built once per batch, so `begin` must reset everything that belongs to one call.
local KEYS, ARGV, memory

-- Starts a call. Returns false if its deadline has passed: a command that was delayed by a paused server or a full socket must
-- grant nothing, because its caller has already received an error.
local function begin(keys, arguments)
  KEYS, ARGV, memory = keys, arguments, arguments[3] * 1000
  return now <= tonumber(arguments[1])
end

-- The next fencing token. Redis's clock keeps it growing where the record of the last one is gone, and
-- what the service has seen keeps it growing where that clock was set back.
local function mint(last)
  return math.max(last + 1, now, tonumber(ARGV[2]) + 1)
end

-- Lets a call that continues earlier work write to a full Redis. Redis stops enforcing maxmemory for a script after its first
-- write, even one that deletes nothing. The batch then ends with this call, so that no new work follows it.
local function allow_when_full()
  if not is_full then return end
  redis.call('UNLINK', KEYS[1] .. ':none')
  is_limit_lifted = true
end

local function expire_at(key, microseconds)
  redis.call('PEXPIREAT', key, text(math.ceil(microseconds / 1000)))
end

-- Tells a service something, as words divided by spaces. What a script did must not depend on whether it may.
local function tell_service(service, ...)
  redis.pcall('PUBLISH', CHANNEL .. service, table.concat({...}, ' '))
end

-- A lease belongs to the stream that asked for it last, its owner: '<service>.<number of the stream>', or '' for none. That
-- one alone is told of its loss, and may end it. `at` is where a record has its owner, and next to that when it asked: the
-- stream's estimate of the time here. So one that asked earlier and is heard later takes nothing away. A time to come says
-- nothing: the clock was set back since.

local function asked_later(record, at, stamp) return stamp > record[at + 1] or now < record[at + 1] end

local function own(record, at, owner, stamp)
  if owner ~= '' and asked_later(record, at, stamp) then record[at], record[at + 1] = owner, stamp end
end

local function disown(record, at, owner, stamp)
  if not asked_later(record, at, stamp) then return end
  if record[at] == owner then record[at] = '' end
  record[at + 1] = stamp
end

local function tell_lost(owner, key, token, reason)
  local service, stream = string.match(owner, '^(%w+)%.(%d+)$')
  if service then tell_service(service, 'lost', stream, key, token, reason) end
end
