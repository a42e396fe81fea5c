-- The node registry.
--
-- KEYS: node metadata (a hash), each node's last heartbeat (a sorted set), the time until which liveness is
-- uncertain, the run ID of the server that last held the registry, the two keys of registry_log.lua, and the clock.
--
-- ARGV: command, node name, instance ID, metadata (for 'changes', the caller's cursor in the log), lease seconds, the
-- time ("" for the server's), the grace period, the server's run ID, and the time that the caller expects (see
-- clock.lua). The grace period is the seconds within which every live node sends a heartbeat after a server outage or
-- data loss, or 0 if this node has not registered before.

local command, name, incarnation, lease = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[5])
local grace = tonumber(ARGV[7])
local now = tonumber(ARGV[6]) or steady_time(KEYS[7], tonumber(ARGV[9]))

local known, seen = read_node(name)
local age = known and now - seen
local is_own = known and known.incarnation == incarnation

-- Keep the lease running, so that a quick restart of the daemon goes unnoticed.
if command == 'leave' then
  if is_own then
    redis.call('HSET', NODES, name, cmsgpack.pack({ incarnation, known.metadata, known.lease, true }))
    update_log(now, name)
  end
  return cmsgpack.pack({ 'left' })
end

-- A promoted replica may not know the nodes that registered last.
local server = redis.call('GET', KEYS[4])
local moved = server and server ~= ARGV[8]
if grace > 0 and server ~= ARGV[8] then
  redis.call('SET', KEYS[4], ARGV[8])
end

-- If the caller is alive but looks unknown or overdue here, the same may be true of all other nodes.
local uncertain = math.min((tonumber(redis.call('GET', KEYS[3])) or 0) - now, grace)
local overdue = not known or (is_own and age >= lease * 2 / 3)
if grace > 0 and (moved or (uncertain <= 0 and overdue)) then
  uncertain = grace
  redis.call('SET', KEYS[3], string.format('%.6f', now + grace), 'EX', 3600)
end

if command == 'changes' then
  local last = update_log(now, nil, grace == 0)
  local rows, is_whole = read_log(ARGV[4], last)
  return cmsgpack.pack({ last, now, math.max(uncertain, 0), rows, is_whole })
end

-- Another live daemon has this name.
if known and not is_own and age < known.lease and not known.is_stopped then
  return cmsgpack.pack({ 'taken', known.incarnation, age, known.lease })
end

redis.call('ZADD', SEEN, now, name)
local packed = cmsgpack.pack({ incarnation, ARGV[4], lease, false })
if not known or known.packed ~= packed then
  redis.call('HSET', NODES, name, packed)
end
local last = update_log(now, name, grace == 0)
return cmsgpack.pack({ 'lives', last, now, known ~= nil and age >= lease, known == nil })
