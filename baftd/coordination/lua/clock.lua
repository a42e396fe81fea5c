-- The clock of the timers and leases in Redis.

-- Return the server's time, plus the seconds by which it has ever been set back. The hash `name` stores that offset,
-- and the latest time to within a second. After a failover, this also hides that the new server's clock is behind.
local function steady_time(name)
  local time = redis.call('TIME')
  local stored = redis.call('HMGET', name, 'clock', 'clock_offset')
  local latest, offset = tonumber(stored[1]) or 0, tonumber(stored[2]) or 0
  local now = tonumber(time[1]) + tonumber(time[2]) / 1e6 + offset
  if now < latest then
    redis.call('HSET', name, 'clock_offset', offset + latest - now)
    return latest
  elseif now >= latest + 1 then
    redis.call('HSET', name, 'clock', math.floor(now))
  end
  return now
end
