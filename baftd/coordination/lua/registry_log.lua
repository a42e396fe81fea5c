-- The log of changes to the node registry, from which each daemon updates its view. This text precedes registry.lua.
--
-- A row is {name, a digest of the node's entry, the time of its last heartbeat or false}, or {name} for a removed node.
-- The time is given only for a node that is stopped or overdue, so a punctual heartbeat adds no row.
--
-- Every call audits the node whose entry it has written, and those that have become overdue or have expired.
--
-- The rows are stored in pages, each of which begins with the digest of the previous one. A cursor is a page, a length
-- and the digest of that much of the page. It thus identifies everything that its holder has read, and stays valid
-- after a restart or failover exactly if the server still has those rows.

local NODES, SEEN = KEYS[1], KEYS[2]
-- A hash of the pages by number, each node's last row under 'row NAME', and 'end' (a cursor), 'rows' and 'audited'.
local LOG = KEYS[5]
-- A sorted set of the time at which each node must be audited again.
local AUDITS = KEYS[6]

local NODE_TTL = 86400
local PAGE_BYTES = 2048
local EXPIRED_AUDIT_INTERVAL = 30
-- Seconds without a call after which a newcomer does not trust the log to be complete.
local IDLE_TIME = 1

local new_rows = {}

-- Return a node's entry, or nil if it has none that a daemon wrote. Also return the time of its last heartbeat.
local function read_node(node)
  local packed = redis.call('HGET', NODES, node)
  local seen = tonumber(redis.call('ZSCORE', SEEN, node))
  local readable, fields = pcall(cmsgpack.unpack, packed or '')
  local lease = readable and type(fields) == 'table' and fields[2] and tonumber(fields[3])
  if not (seen and lease and lease > 0) then
    return nil, seen
  end
  return {
    packed = packed,
    incarnation = fields[1],
    metadata = fields[2],
    lease = lease,
    is_stopped = fields[4] == true,
  }, seen
end

local function next_audit(entry, seen, now)
  if not entry or now >= seen + entry.lease then
    return now + EXPIRED_AUDIT_INTERVAL
  end
  local overdue_at = seen + entry.lease / 2
  return now < overdue_at and overdue_at or seen + entry.lease
end

-- Log a node's state if it has changed. `entry` and `seen` are the results of `read_node`.
local function audit(node, now, entry, seen)
  if seen and now - seen < NODE_TTL then
    redis.call('ZADD', AUDITS, next_audit(entry, seen, now), node)
  else
    entry = nil
    redis.call('ZREM', AUDITS, node)
    redis.call('ZREM', SEEN, node)
    redis.call('HDEL', NODES, node)
  end
  local field = 'row ' .. node
  if entry then
    local is_absent = entry.is_stopped or now >= seen + entry.lease / 2
    local row = cmsgpack.pack({ node, redis.sha1hex(entry.packed):sub(1, 12), is_absent and seen })
    if row ~= redis.call('HGET', LOG, field) then
      redis.call('HSET', LOG, field, row)
      new_rows[#new_rows + 1] = row
    end
  elseif redis.call('HDEL', LOG, field) == 1 then
    new_rows[#new_rows + 1] = cmsgpack.pack({ node })
  end
end

local function audit_all(nodes, now)
  for _, node in ipairs(nodes) do
    audit(node, now, read_node(node))
  end
end

local function parse_cursor(cursor)
  local page, length, digest = cursor:match('^(%d+) (%d+) (%x+)$')
  return tonumber(page), tonumber(length), digest
end

-- Append the new rows to a log of `count` rows that ends at `cursor`, and return its new end.
local function append_rows(cursor, count)
  local page = parse_cursor(cursor) or 1
  local text = redis.call('HGET', LOG, page) or ''
  for _, row in ipairs(new_rows) do
    if #text >= PAGE_BYTES then
      redis.call('HSET', LOG, page, text)
      page = page + 1
      text = cmsgpack.pack(redis.sha1hex(text))
    end
    text = text .. row
  end
  cursor = page .. ' ' .. #text .. ' ' .. redis.sha1hex(text)
  redis.call('HSET', LOG, page, text, 'end', cursor, 'rows', count + #new_rows)
  return cursor
end

-- Bring the log up to date, and return the cursor of its end. `writer` is the node whose entry this call has written.
-- `is_newcomer` is true if the caller has not registered.
local function update_log(now, writer, is_newcomer)
  local state = redis.call('HMGET', LOG, 'end', 'rows', 'audited')
  local cursor, count, audited = state[1] or '', tonumber(state[2]) or 0, state[3]
  if audited and is_newcomer and now - tonumber(audited) > IDLE_TIME then
    -- Releases up to 0.5.0 keep no log, and may have written the registry last. A daemon refuses to start beside them.
    audit_all(redis.call('ZRANGE', SEEN, 0, -1), now)
  end
  if audited then
    if writer then
      audit(writer, now, read_node(writer))
    end
    audit_all(redis.call('ZRANGEBYSCORE', AUDITS, '-inf', now), now)
  end
  -- An outage adds two rows per node, which should not make everyone read the log again.
  local is_too_long = #new_rows > 0 and count > 4 * redis.call('HLEN', NODES) + 256
  if not audited or is_too_long then
    redis.call('UNLINK', LOG, AUDITS)
    cursor, count, new_rows = '', 0, {}
    audit_all(redis.call('ZRANGE', SEEN, 0, -1), now)
  end
  redis.call('HSET', LOG, 'audited', now)
  return #new_rows > 0 and append_rows(cursor, count) or cursor
end

-- Return the rows from `cursor` to `last`, and whether they are the whole log.
local function read_log(cursor, last)
  if cursor == last then
    return '', false
  end
  local page, length, digest = parse_cursor(cursor)
  local text = page and redis.call('HGET', LOG, page)
  local is_valid = text and redis.sha1hex(text:sub(1, length)) == digest
  local parts = { is_valid and text:sub(length + 1) or '' }
  for number = is_valid and page + 1 or 1, parse_cursor(last) or 0 do
    parts[#parts + 1] = redis.call('HGET', LOG, number)
  end
  return table.concat(parts), not is_valid
end
