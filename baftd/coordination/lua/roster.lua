-- The storage of a job's roster. The daemons make the decisions (`rules.py`), and write them by compare-and-set.
--
-- KEYS: the roster with its bookkeeping, each node's report, the time of each report, and the set of all such jobs.
-- ARGV: command, the time ("" for the server's), the server's run ID, the tag and the version of the caller's roster,
-- and then the command's own arguments.
--
-- A caller whose roster is outdated gets the patches since its version, and checks that they lead to the stored tag.
-- They may not, if its version was lost in a failover. It then asks for the whole roster.
--
-- The roster's timers and its displayed times come from the time in the reply. That never goes back during a run (see
-- clock.lua, which precedes this text), and returns to the server's clock after a long time without reports. A step
-- forward is not hidden. It looks like an outage, after which no silence counts.

local command, server, known, known_version = ARGV[1], ARGV[3], ARGV[4], tonumber(ARGV[5])
local now, offset = tonumber(ARGV[2]), 0
if not now then
  now, offset = steady_time(KEYS[1], nil, command == 'read')
end
local stamp = string.format('%.6f', now)
local REPORT_TTL, KEPT_PATCHES, LONG_IDLE = 86400, 64, 600
local TURN_INTERVAL, SECONDS_PER_REPORT, SECONDS_PER_BYTE = 0.4, 0.0002, 1e-7

local tag, synced, since, last_server, turn, changed, turn_bytes, version, stored_drop = unpack(redis.call(
  'HMGET', KEYS[1], 'tag', 'synced', 'since', 'server', 'turn', 'changed', 'turn_bytes', 'version', 'dropped_offset'
))
tag = tag or ''

local function age(time)
  return math.abs(now - (tonumber(time) or 0))
end

local function patch_field(number)
  return 'patch:' .. number % KEPT_PATCHES
end

local function read_patches()
  local missed = known_version and version and tonumber(version) - known_version or 0
  if missed < 1 or missed > KEPT_PATCHES then
    return false
  end
  local fields = {}
  for i = 1, missed do
    fields[i] = patch_field(known_version + i)
  end
  return redis.call('HMGET', KEYS[1], unpack(fields))
end

local function take_turn()
  local stored, seen = redis.call('HGETALL', KEYS[2]), redis.call('HGETALL', KEYS[3])
  local by_node, reports, bytes, observed = {}, {}, 0, age(since)
  for i = 1, #stored, 2 do
    by_node[stored[i]] = stored[i + 1]
  end
  for i = 1, #seen, 2 do
    local silent, packed = now - tonumber(seen[i + 1]), by_node[seen[i]]
    if packed and silent < REPORT_TTL then
      reports[#reports + 1] = { seen[i], packed, tostring(math.min(silent, observed)) }
      bytes = bytes + #packed
    else
      redis.call('HDEL', KEYS[2], seen[i])
      redis.call('HDEL', KEYS[3], seen[i])
    end
  end
  redis.call('HSET', KEYS[1], 'turn', stamp, 'turn_bytes', bytes)
  redis.call('HDEL', KEYS[1], 'changed')
  return reports
end

local idle, reports = age(synced), false
local dropped_offset = tonumber(stored_drop) or 0
if idle > LONG_IDLE and dropped_offset ~= offset then
  dropped_offset = offset
  if command ~= 'read' then
    redis.call('HSET', KEYS[1], 'dropped_offset', offset)
  end
end

if command == 'write' and tag == known then
  local job, new_version, roster, patch = ARGV[6], ARGV[8], ARGV[9], ARGV[10]
  tag, known = ARGV[7], ARGV[7]
  redis.call('HSET', KEYS[1], 'tag', tag, 'roster', roster, 'changed', 1)
  redis.call('HSET', KEYS[1], 'version', new_version, patch_field(tonumber(new_version)), patch)
  redis.call('SADD', KEYS[4], job)
elseif command == 'sync' then
  local node, report, lease, settle = ARGV[6], ARGV[7], tonumber(ARGV[8]), tonumber(ARGV[9])
  -- After an outage or a loss of data, silence proves nothing, and a node may know a newer roster.
  if last_server ~= server or idle > lease / 2 then
    since = stamp
    redis.call('HSET', KEYS[1], 'server', server, 'since', since)
  end
  if redis.call('HGET', KEYS[2], node) ~= report then
    changed = true
    redis.call('HSET', KEYS[2], node, report)
    redis.call('HSET', KEYS[1], 'changed', 1)
  end
  redis.call('HSET', KEYS[3], node, stamp)
  redis.call('HSET', KEYS[1], 'synced', stamp)

  -- Only one caller at a time gets all reports, so the server's load is linear in the number of nodes. The interval
  -- also lets that caller finish, or its successors would decide on the same roster and lose the compare-and-set.
  local interval = SECONDS_PER_REPORT * redis.call('HLEN', KEYS[2]) + SECONDS_PER_BYTE * (tonumber(turn_bytes) or 0)
  if age(since) >= settle and age(turn) >= interval + (changed and 0 or TURN_INTERVAL) then
    reports = take_turn()
  end
end

local update = tag ~= known and (read_patches() or redis.call('HGET', KEYS[1], 'roster'))
return { string.format('%.6f', now - dropped_offset), tostring(idle), tostring(age(since)), tag, update, reports }
