-- Read, write and publish one job's state in Redis. The rules mirror baftd/checkpoint/commit/.
--
-- KEYS[1] is baft:{<job>}:state, a hash of scalars. The job's other keys have the same prefix:
--
--   history          record key -> epoch, quarantine or bad-source record; Python writes and reads these
--   nodes            node -> the instance ID that it joined with
--   seats            node -> the ranks whose shards it may hold: ",0,1,"
--   participants     node -> the newest epoch in which it has had ranks
--   notices          kind -> the last message that a node could not deliver to another
--   ranks            rank -> its progress: the latest step it has reached, and the steps it holds: "7:,6,7,";
--                    'skip <rank>' -> the step that it skipped last, and the reason
--   standings        progress -> the number of ranks with that progress, and one of them: "32 5"
--   steps            uncommitted step -> {shard count, plan, a rank that used this plan, abort reason}
--   parts:<e>.<s>    rank -> node and digests of its verified shard
--   replicas:<e>.<s> set of ranges -> the first rank that reported it, its node, and the digest;
--                    'plan of node <n>' -> the node's first rank that reported, and its deduplication plan
--   committed        the parts of the newest step committed in memory
--   loaded           rank -> node, for ranks that have loaded the checkpoint that the epoch resumed from
--   brought          saving rank -> the node that holds its shard of that checkpoint
--   copied           rank -> node, for shards of the step being replicated that have their peer replicas
--   written:<e>.<s>  rank -> node and record of its durable shard
--   finishing        rank -> its last step
--   proposals        node -> its proposed snapshot schedule
--   news             the event stream that every daemon of the job reads
--
-- ARGV: the command, the caller's cached versions and policy (`caller`), and the command's arguments (`args`). The last
-- two are in MessagePack.

local MAX_EVENTS = 1000

local caller, args = cmsgpack.unpack(ARGV[2]), cmsgpack.unpack(ARGV[3])
local root = string.sub(KEYS[1], 1, -6)
local call = redis.call

local function key(name)
  return root .. name
end

local function read(name)
  local result, raw = {}, call('HGETALL', key(name))
  for i = 1, #raw, 2 do
    result[raw[i]] = raw[i + 1]
  end
  return result
end

local state, dirty = read('state'), {}

-- A release that changes this layout incompatibly must store the new format's version and its own in these two fields.
if state.protocol and state.protocol ~= '1' then
  return 'incompatible ' .. state.protocol .. ' ' .. (state.release or 'of an unknown version')
end

-- A call with the reports of many ranks reads the same fields for each, so what is parsed is kept.
local numbers, changes = {}, 0

local function put(name, value)
  value = value ~= nil and tostring(value) or nil
  if state[name] ~= value then
    state[name], dirty[name], numbers[name] = value, true, nil
    changes = changes + 1
  end
end

local function number(name)
  local value = numbers[name]
  if not value then
    value = tonumber(state[name] or 0)
    numbers[name] = value
  end
  return value
end

-- Return an integer's digits. Lua would format it as a float, and again for each rank's report.
local formatted = {}
local function digits(integer)
  formatted[integer] = formatted[integer] or string.format('%d', integer)
  return formatted[integer]
end

local clock = caller.now
local function now()
  clock = clock or steady_time(KEYS[1], caller.expected)
  return clock
end

-- Parse a checkpoint name, "<epoch>.<step>".
local parsed = {}
local function parse(checkpoint)
  checkpoint = checkpoint or ''
  local known = parsed[checkpoint]
  if not known then
    local epoch, step = string.match(checkpoint, '^(%d+)%.(%d+)$')
    known = { tonumber(epoch), tonumber(step) }
    parsed[checkpoint] = known
  end
  return known[1], known[2]
end

local function is_own(checkpoint)
  return parse(checkpoint) == number('epoch')
end

-- Return the checkpoint name of a step: the one the epoch resumed from, or else one of the epoch's own later steps.
local function checkpoint_at(step)
  return select(2, parse(state.parent)) == step and state.parent or state.epoch .. '.' .. digits(step)
end

-- There are few open steps and progress groups, so they are read on first use and written back at the end.

local open, open_dirty
local function steps()
  if not open then
    open, open_dirty = {}, {}
    for step, value in pairs(read('steps')) do
      local parts, plan, first, dead = unpack(cmsgpack.unpack(value))
      open[tonumber(step)] = { parts = parts, plan = plan, first = first, dead = dead or nil }
    end
  end
  return open
end

local progress, progress_dirty
local function progress_groups()
  if not progress then
    progress, progress_dirty = {}, {}
    for name, value in pairs(read('standings')) do
      local count, rank = string.match(value, '^(%d+) (%d+)$')
      local passed = tonumber(string.match(name, '^-?%d+'))
      progress[name] = { count = tonumber(count), rank = tonumber(rank), passed = passed }
    end
  end
  return progress
end

local function drop_step(step)
  local checkpoint = state.epoch .. '.' .. step
  call('UNLINK', key('parts:' .. checkpoint), key('replicas:' .. checkpoint))
  steps()[step], open_dirty[step] = nil, true
end

local function drop_open_steps()
  for step in pairs(steps()) do
    drop_step(step)
  end
end

-- Output for other daemons. `touch` marks the view as changed, `publish` sends it now, and `emit` adds an event.

local events, touched, published = {}, false, false

local function touch()
  touched = true
end

local function publish()
  published = true
end

local function emit(...)
  events[#events + 1] = { ... }
end

local function view()
  local dead, done = {}, -1
  if is_own(state.committed) then
    done = select(2, parse(state.committed))
  end
  for step, entry in pairs(steps()) do
    if entry.dead and step > done then
      dead[#dead + 1] = step
    end
  end
  table.sort(dead)
  return {
    number('version'), number('lineage'), state.committed or false, state.durable or false, dead,
    state.pending or false, state.cadence, state.cadence_by or false,
    state.finished == state.epoch and state.epoch or false,
    state.peer or false, state.copying or false, number('copied_in'), state.left_out or false,
  }
end

local function write_back(name, dirty_fields, pack)
  for entry in pairs(dirty_fields) do
    local value = pack(entry)
    if value then
      call('HSET', key(name), entry, value)
    else
      call('HDEL', key(name), entry)
    end
  end
end

-- Return the record of one epoch if that is all that the caller's history lacks. `changed_epoch` counts only if it
-- names the current lineage, which state that releases up to 0.5.0 have stored does not.
local function changed_epoch()
  local lineage, name = string.match(state.changed_epoch or '', '^(%d+) (.+)$')
  local is_last_change = lineage ~= nil and lineage == state.lineage
  if is_last_change and caller.store == state.store and caller.lineage + 1 == number('lineage') then
    return call('HGET', key('history'), name)
  end
end

-- Write back the state, append events to the stream, and reply with whatever the caller does not have yet.
local function reply(result)
  local since = state.news or '0-0'
  if open then
    write_back('steps', open_dirty, function(step)
      local entry = open[step]
      return entry and cmsgpack.pack({ entry.parts, entry.plan or '', entry.first or -1, entry.dead or false })
    end)
  end
  if progress then
    write_back('standings', progress_dirty, function(name)
      return progress[name] and progress[name].count .. ' ' .. progress[name].rank
    end)
  end
  if touched then
    put('version', number('version') + 1)
  end
  local packed_view = (published or caller.store ~= state.store or caller.version ~= number('version')) and view()
  local entry_id = false
  if #events > 0 or published then
    local entry = cmsgpack.pack({ state.store, events, published and packed_view })
    entry_id = call('XADD', key('news'), 'MAXLEN', '~', MAX_EVENTS, '*', 'n', entry)
    put('news', entry_id)
  end
  for name in pairs(dirty) do
    if state[name] then
      call('HSET', KEYS[1], name, state[name])
    else
      call('HDEL', KEYS[1], name)
    end
  end
  local history = false
  if caller.store ~= state.store or caller.lineage ~= number('lineage') then
    history = changed_epoch() or call('HVALS', key('history'))
  end
  return cmsgpack.pack({
    state.store, packed_view, number('lineage'), history, number('highest'), since, entry_id, result, clock or false,
  })
end
