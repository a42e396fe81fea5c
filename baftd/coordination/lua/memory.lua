-- Nodes, what ranks say, and what is committed in memory. See baftd/checkpoint/commit/memory.py.

local function see_step(step)
  if step > number('highest') then
    put('highest', step)
  end
end

local reasons = {}
local function quarantined(checkpoint)
  if reasons[checkpoint] == nil then
    local record = call('HGET', key('history'), 'quarantine.' .. checkpoint)
    reasons[checkpoint] = record and cmsgpack.unpack(record).reason
  end
  return reasons[checkpoint]
end

-- ------------------------------------------------------------ nodes

-- A part is "<node>\n<digests>".
local function node_of(part)
  return string.match(part, '^[^\n]*')
end

-- Note that shards of these ranks may lie at the asking node.
local function seat(ranks)
  local known = call('HGET', key('seats'), args.node) or ','
  local more = known
  for _, rank in ipairs(ranks) do
    if not string.find(more, ',' .. rank .. ',', 1, true) then
      more = more .. rank .. ','
    end
  end
  if more ~= known then
    call('HSET', key('seats'), args.node, more)
  end
end

-- Take out what a node held; the ranks that it concerns.
local function take_out(name, node, ranks)
  local gone = {}
  if #ranks > 0 then
    for i, part in ipairs(call('HMGET', key(name), unpack(ranks))) do
      if part and node_of(part) == node then
        gone[#gone + 1] = ranks[i]
      end
    end
  end
  if #gone > 0 then
    call('HDEL', key(name), unpack(gone))
  end
  return gone
end

-- The node's memory is gone, or nobody knows: nothing may stand on it.
local function withdraw(node, reason)
  local ranks = {}
  for rank in string.gmatch(call('HGET', key('seats'), node) or '', '%d+') do
    ranks[#ranks + 1] = rank
  end
  for step, one in pairs(steps()) do
    local gone = take_out('parts:' .. state.epoch .. '.' .. step, node, ranks)
    if #gone > 0 then
      one.parts, open_dirty[step] = one.parts - #gone, true
    end
  end
  take_out('loaded', node, ranks)
  take_out('brought', node, ranks)
  take_out('copied', node, ranks)
  local lost = take_out('committed', node, ranks)
  if state.committed and #lost > 0 and not state.withdrawn then
    put('withdrawn', 1)
    tell('withdrawn', state.committed, lost, reason)
  end
  call('HDEL', key('seats'), node)
  if call('HDEL', key('proposals'), node) == 1 then
    settle_cadence()
  end
end

-- ------------------------------------------------------------ what ranks say

-- Why a message counts for nothing, or nil. `known`: the incarnation in which its node has joined.
local function refuse(one, known)
  if args.store ~= state.store then
    return 'unknown', 'it was said to another coordinator'
  elseif number('epoch') == 0 or args.epoch > number('epoch') then
    return 'unknown', 'epoch ' .. args.epoch .. ' is not known here'
  elseif not known or args.incarnation > known then
    return 'unknown', 'node ' .. args.node .. ' has not joined'
  elseif known ~= args.incarnation then
    return 'stale_node', 'node ' .. args.node .. ' has joined with a newer incarnation'
  elseif args.epoch ~= number('epoch') or args.start ~= state.incarnation then
    return 'fenced', 'epoch ' .. state.epoch .. ' has taken over'
  elseif one.rank < 0 or one.rank >= number('world') or (one.world and one.world ~= number('world')) then
    local of = one.world and ' of ' .. one.world or ''
    return 'refused', 'rank ' .. one.rank .. of .. ' does not belong to a world of ' .. state.world
  end
end

local function holds(where, step)
  return string.find(where, ',' .. step .. ',', 1, true) ~= nil
end

local function die(step, rank, reason, told)
  local one = steps()[step]
  one.dead, open_dirty[step] = reason, true
  tell('dead', state.epoch .. '.' .. step, rank, told)
  touch()
end

local function move(from, to, rank)
  local known = standings()
  if from then
    known[from].count, standing_dirty[from] = known[from].count - 1, true
    if known[from].count == 0 then
      known[from] = nil
    end
  end
  if not known[to] then
    known[to] = { count = 0, rank = rank, passed = tonumber(string.match(to, '^-?%d+')) }
  end
  known[to].count, standing_dirty[to] = known[to].count + 1, true
end

-- A rank has passed `passed` and holds only `held`: what it does not hold, and is not committed, is dead. Its standing.
-- `before`: the one until now.
local function hear(one, before, reason)
  local passed = before and tonumber(string.match(before, '^-?%d+')) or -1
  if one.passed < passed then
    return before
  end
  local held = {}
  for _, step in ipairs(one.held) do
    if one.passed > passed or (before and holds(before, step)) then
      held[#held + 1] = step
    end
  end
  local after = one.passed .. ':,' .. table.concat(held, ',') .. (#held > 0 and ',' or '')
  if after == before then
    return after
  end
  move(before, after, one.rank)
  local order = {}
  for step in pairs(steps()) do
    order[#order + 1] = step
  end
  table.sort(order)
  for _, step in ipairs(order) do
    if not open[step].dead and step <= one.passed and not holds(after, step) then
      die(step, one.rank, 'rank ' .. one.rank .. ': ' .. reason, reason)
    end
    if open[step].dead then
      local anybody = false
      for name in pairs(standings()) do
        anybody = anybody or holds(name, step)
      end
      if not anybody then
        drop_step(step)
        touch()
      end
    end
  end
  return after
end

-- ------------------------------------------------------------ commits

local function commit(checkpoint, parts)
  put('committed', checkpoint)
  put('withdrawn', nil)
  call('RENAME', key(parts), key('committed'))
  if is_own(checkpoint) then
    local done = select(2, parse(checkpoint))
    for step in pairs(steps()) do
      if step <= done then
        drop_step(step)
      end
    end
  end
  tell('committed', checkpoint, 'memory')
  touch()
end

local function quarantine(checkpoint, reason, ranks)
  local epoch, step = parse(checkpoint)
  local record = { k = 'quarantine', checkpoint = { epoch, step }, reason = reason }
  call('HSET', key('history'), 'quarantine.' .. checkpoint, cmsgpack.pack(record))
  reasons[checkpoint] = reason
  put('lineage', number('lineage') + 1)
  drop_step(step)
  if state.peer == checkpoint then  -- a node has said that it is safe elsewhere
    put('peer', nil)
  end
  tell('quarantined', checkpoint, reason, ranks)
  touch()
  return 'quarantined', reason
end

-- Another rank that has said of the same ranges that they have other bytes.
local function find_differing(checkpoint, one)
  local name = key('replicas:' .. checkpoint)
  for _, pair in ipairs(one.replicas) do
    local known = call('HGET', name, pair[1])
    local rank, node, digest
    if known then
      rank, node, digest = string.match(known, '^(%d+) ([^\n]*)\n(.*)$')
    end
    if not known or tonumber(rank) == one.rank then
      call('HSET', name, pair[1], one.rank .. ' ' .. args.node .. '\n' .. pair[2])
    elseif digest ~= pair[2] then
      return tonumber(rank), node
    end
  end
end

-- A verified shard lies in the node's memory. `where`: the rank's standing.
local function take_memory(one, where)
  local checkpoint, step = state.epoch .. '.' .. one.step, one.step
  local bad = quarantined(checkpoint)
  if bad then
    return 'quarantined', bad
  end
  local part = args.node .. '\n' .. one.root .. one.tree
  if is_own(state.committed) then
    local done = select(2, parse(state.committed))
    if step < done then
      return 'dead', 'step ' .. done .. ' is committed'
    elseif step == done then
      call('HSET', key('committed'), one.rank, part)
      if call('HLEN', key('committed')) == number('world') then
        put('withdrawn', nil)
      end
      return 'committed', ''
    end
  end
  if not holds(where, step) then
    return 'dead', 'the rank holds it no more'
  end
  local found = steps()[step]
  if not found then
    found = { parts = 0, plan = one.plan, first = one.rank }
    open[step], open_dirty[step] = found, true
    touch()
    local missed
    for name, other in pairs(standings()) do
      if other.passed >= step and not holds(name, step) then
        missed = math.min(missed or other.rank, other.rank)
      end
    end
    if missed then
      die(step, missed, 'rank ' .. missed .. ' has passed it', 'the rank has passed it without a snapshot')
    end
  end
  if found.dead then
    return 'dead', found.dead
  end
  local before = call('HGET', key('parts:' .. checkpoint), one.rank)
  if before and string.match(before, '\n(.*)$') ~= one.root .. one.tree then
    local reason = 'two different shards claim rank ' .. one.rank .. ' of step ' .. step
      .. ': from node ' .. node_of(before) .. ' and node ' .. args.node
    return quarantine(checkpoint, reason, { { one.rank, node_of(before) }, { one.rank, args.node } })
  end
  call('HSET', key('parts:' .. checkpoint), one.rank, part)
  if not before then
    found.parts, open_dirty[step] = found.parts + 1, true
  end
  if found.plan ~= one.plan then
    local reason = 'ranks ' .. found.first .. ' and ' .. one.rank .. ' saved it under different plans'
    die(step, one.rank, reason, reason)
    return 'dead', reason
  end
  local rank, node = find_differing(checkpoint, one)
  if rank then
    local reason = 'replicas of step ' .. step .. ' differ: rank ' .. rank .. ' on node ' .. node .. ' and rank '
      .. one.rank .. ' on node ' .. args.node .. ' hold the same ranges with different bytes'
    return quarantine(checkpoint, reason, { { rank, node }, { one.rank, args.node } })
  end
  if found.parts < number('world') then
    return 'pending', ''
  end
  commit(checkpoint, 'parts:' .. checkpoint)
  return 'committed', ''
end

-- A rank has loaded what the epoch began from; of the ranks that saved it this node holds the shards of `held`. Where
-- several nodes hold the shard of a rank, that one counts on which the rank trains now.
local function take_restored(one)
  if one.checkpoint ~= state.parent then
    return 'refused', 'epoch ' .. state.epoch .. ' does not begin from step-' .. one.step .. '.e' .. parse(one.checkpoint)
  elseif state.committed and state.committed ~= state.parent then
    return 'committed', ''
  end
  local brought = state.committed and 'committed' or 'brought'  -- a node that was away is back
  call('HSET', key('loaded'), one.rank, args.node .. '\n')
  for _, rank in ipairs(one.held) do
    local at = call('HGET', key(brought), rank)
    if rank < number('saved') and (rank == one.rank or not at or at ~= call('HGET', key('loaded'), rank)) then
      call('HSET', key(brought), rank, args.node .. '\n')
    end
  end
  local whole = number('saved') > 0 and call('HLEN', key(brought)) == number('saved')
  whole = whole and call('HLEN', key('loaded')) == number('world')
  if state.committed then
    if whole then
      put('withdrawn', nil)
    end
    return 'committed', ''
  elseif not whole then
    return 'pending', ''
  end
  commit(one.checkpoint, 'brought')
  return 'committed', ''
end
