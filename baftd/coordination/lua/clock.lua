-- The clock of the timers and leases in Redis. It follows the server's, but not when that is set back or forward.

-- Seconds by which a call may arrive later than its caller expects. Beyond that, the server's clock was set forward or
-- the server has hung, and no timer should count either.
local MAX_CALL_DELAY = 2

-- Return the server's time plus an offset that hides its steps, and that offset. The hash `name` stores the offset,
-- and the latest time to within a second. After a failover, this also hides that the new server's clock differs.
--
-- A step forward looks like a time without calls, so it is hidden only from a caller that has read this clock before.
-- `expected` is the time that it has extrapolated with its own monotonic clock, or nil.
local function steady_time(name, expected, is_read_only)
  local time = redis.call('TIME')
  local stored = redis.call('HMGET', name, 'clock', 'clock_offset')
  local latest, offset = tonumber(stored[1]) or 0, tonumber(stored[2]) or 0
  local unadjusted = tonumber(time[1]) + tonumber(time[2]) / 1e6 + offset
  local now = math.max(unadjusted, latest)
  if expected and stored[1] and now > math.max(expected, latest + 1) + MAX_CALL_DELAY then
    now = math.max(expected, latest)
  end
  offset = offset + (now - unadjusted)
  if not is_read_only and now ~= unadjusted then
    redis.call('HSET', name, 'clock_offset', offset)
  end
  if not is_read_only and now >= latest + 1 then
    redis.call('HSET', name, 'clock', math.floor(now))
  end
  return now, offset
end
