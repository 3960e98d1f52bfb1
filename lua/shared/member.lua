-- Identifies the data of a lock quorum member, beyond its run_id. This file runs once per batch, because a member can be
-- demoted, resynchronized and promoted between two health checks without closing a connection.

-- The marker is not in KEYS, because a member is never a cluster node. quorum_member.lua describes it.
local MARKER = 'cl:q'

local replication = call('INFO', 'replication')
if not string.find(replication, 'role:master', 1, true) then return {err = 'READONLY the server is a replica, not a primary'} end
-- The replication ID, if a promotion created it. Attaching a replica or taking a backup changes it too, but loses nothing.
local promotion = string.find(replication, 'second_repl_offset:-1', 1, true) and ''
  or string.match(replication, 'master_replid:(%x+)') or ''

-- A marker from an earlier release records no promotion.
local function was_promoted_since(recorded) return recorded and promotion ~= '' and promotion ~= recorded end

-- The settings in the marker of database 0, through which the instances on all databases exclude each other.
local function server_settings(own_settings, database) return database and own_settings .. ', database ' .. database or own_settings end

-- Runs a command on that marker. Only a user of another database has the permission to SELECT.
local function on_server_marker(database, command, ...)
  if not database then return call(command, MARKER, ...) end
  call('SELECT', 0)
  local reply = call(command, MARKER, ...)
  call('SELECT', database)
  return reply
end
