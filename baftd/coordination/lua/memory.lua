-- Node membership, rank reports and commits in memory. Mirrors baftd/checkpoint/commit/machine.py.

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

-- A part is "<node>\n<digests>". Return its node.
local function node_of(part)
  return string.match(part, '^[^\n]*')
end

-- Record that the calling node may hold shards of these ranks.
local function track_ranks(ranks)
  local known = call('HGET', key('seats'), args.node) or ','
  local more = known
  for _, rank in ipairs(ranks) do
    if not string.find(more, ',' .. digits(rank) .. ',', 1, true) then
      more = more .. rank .. ','
    end
  end
  if more ~= known then
    call('HSET', key('seats'), args.node, more)
    call('HSET', key('participants'), args.node, state.epoch)
  end
end

-- Delete a node's entries for `ranks` from the hash `name`. Return the affected ranks.
local function remove_node_entries(name, node, ranks)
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

-- Withdraw everything that depends on a node whose memory is lost or unreachable.
local function withdraw(node, reason)
  local ranks = {}
  for rank in string.gmatch(call('HGET', key('seats'), node) or '', '%d+') do
    ranks[#ranks + 1] = rank
  end
  for step, entry in pairs(steps()) do
    local gone = remove_node_entries('parts:' .. state.epoch .. '.' .. step, node, ranks)
    if #gone > 0 then
      entry.parts, open_dirty[step] = entry.parts - #gone, true
    end
  end
  remove_node_entries('loaded', node, ranks)
  remove_node_entries('brought', node, ranks)
  remove_node_entries('copied', node, ranks)
  local lost = remove_node_entries('committed', node, ranks)
  if state.committed and #lost > 0 and not state.withdrawn then
    put('withdrawn', 1)
    emit('withdrawn', state.committed, lost, reason)
  end
  call('HDEL', key('seats'), node)
  if call('HDEL', key('proposals'), node) == 1 then
    resolve_cadence()
  end
end

-- ------------------------------------------------------------ rank reports

-- Return the verdict and reason for rejecting a report, or nil. `known` is the instance ID that its node joined with.
local function check_report(report, known)
  if args.store ~= state.store then
    return 'unknown', 'the report was sent to another coordinator instance'
  elseif number('epoch') == 0 or args.epoch > number('epoch') then
    return 'unknown', 'fencing epoch ' .. args.epoch .. ' is not known here'
  elseif not known or args.incarnation > known then
    return 'unknown', 'node ' .. args.node .. ' has not joined'
  elseif known ~= args.incarnation then
    return 'stale_node', 'node ' .. args.node .. ' has joined with a newer instance ID'
  elseif args.epoch ~= number('epoch') or args.start ~= state.incarnation then
    return 'fenced', 'fencing epoch ' .. state.epoch .. ' has taken over'
  elseif report.rank < 0 or report.rank >= number('world') or (report.world and report.world ~= number('world')) then
    local of_world = report.world and ' of ' .. report.world or ''
    return 'refused', 'rank ' .. report.rank .. of_world .. ' does not belong to a world of ' .. state.world
  end
end

local function holds(rank_progress, step)
  return string.find(rank_progress, ',' .. digits(step) .. ',', 1, true) ~= nil
end

local function is_held(step)
  for name in pairs(progress_groups()) do
    if holds(name, step) then
      return true
    end
  end
  return false
end

local function abort_step(step, rank, reason, event_reason)
  local entry = steps()[step]
  entry.dead, open_dirty[step] = reason, true
  emit('dead', state.epoch .. '.' .. step, rank, event_reason)
  touch()
end

local function move(from, to, rank)
  local known = progress_groups()
  if from then
    known[from].count, progress_dirty[from] = known[from].count - 1, true
    if known[from].count == 0 then
      known[from] = nil
    end
  end
  if not known[to] then
    known[to] = { count = 0, rank = rank, passed = tonumber(string.match(to, '^-?%d+')) }
  end
  known[to].count, progress_dirty[to] = known[to].count + 1, true
end

-- Record that a rank has reached step `passed` and holds only `held`, and abort the uncommitted steps that it lacks.
-- `before` is its previous progress. Return its new progress.
local function update_progress(report, before, reason)
  local passed = before and progress_groups()[before].passed or -1
  if report.passed < passed then
    return before
  end
  local after = digits(report.passed) .. ':,'
  for _, step in ipairs(report.held) do
    if report.passed > passed or (before and holds(before, step)) then
      after = after .. digits(step) .. ','
    end
  end
  if after == before then
    return after
  end
  move(before, after, report.rank)
  local order = {}
  for step in pairs(steps()) do
    order[#order + 1] = step
  end
  table.sort(order)
  for _, step in ipairs(order) do
    if not open[step].dead and step <= report.passed and not holds(after, step) then
      abort_step(step, report.rank, 'rank ' .. report.rank .. ': ' .. reason, reason)
    end
    if open[step].dead and not is_held(step) then
      drop_step(step)
      touch()
    end
  end
  return after
end

-- Return a rank that has passed the step without holding it, if any.
local function rank_that_missed(step)
  local missed
  for name, other in pairs(progress_groups()) do
    if other.passed >= step and not holds(name, step) then
      missed = math.min(missed or other.rank, other.rank)
    end
  end
  return missed
end

-- Return why a rank has passed the step without holding it. A skip usually arrives before any shard.
local function why_missed(rank, step)
  local skipped, reason = string.match(call('HGET', key('ranks'), 'skip ' .. rank) or '', '^(%d+) (.*)$')
  local unknown = 'the rank passed this step without a snapshot'
  if not skipped or tonumber(skipped) < step then
    return unknown
  end
  return tonumber(skipped) == step and reason or unknown .. ', and skipped step ' .. skipped .. ': ' .. reason
end

-- Abort the rank's newest step if one rank holds it and another has missed it, before any shard is reported.
local function abort_unreported(report)
  local step = report.passed
  if steps()[step] or (is_own(state.committed) and step <= select(2, parse(state.committed))) then
    return
  end
  local rank = rank_that_missed(step)
  if rank and is_held(step) then
    rank = holds(',' .. table.concat(report.held, ',') .. ',', step) and rank or report.rank
    open[step] = { parts = 0, plan = '', first = rank }
    local reason = why_missed(rank, step)
    abort_step(step, rank, 'rank ' .. rank .. ': ' .. reason, reason)
  end
end

-- ------------------------------------------------------------ commits

local function commit(checkpoint, parts)
  put('committed', checkpoint)
  put('withdrawn', nil)
  call('UNLINK', key('committed')) -- RENAME would free the parts of all ranks before it returns.
  call('RENAME', key(parts), key('committed'))
  if is_own(checkpoint) then
    local done = select(2, parse(checkpoint))
    for step in pairs(steps()) do
      if step <= done then
        drop_step(step)
      end
    end
  end
  emit('committed', checkpoint, 'memory')
  touch()
end

local function quarantine(checkpoint, reason, ranks)
  local epoch, step = parse(checkpoint)
  local record = { k = 'quarantine', checkpoint = { epoch, step }, reason = reason }
  call('HSET', key('history'), 'quarantine.' .. checkpoint, cmsgpack.pack(record))
  reasons[checkpoint] = reason
  put('lineage', number('lineage') + 1)
  drop_step(step)
  if state.peer == checkpoint then  -- A node had reported it as replicated.
    put('peer', nil)
  end
  if state.copying == checkpoint then -- Its round was continued from a previous coordinator.
    put('copying', nil)
  end
  emit('quarantined', checkpoint, reason, ranks)
  touch()
  return 'quarantined', reason
end

-- Return the rank and node that reported a different digest for the same replicated ranges, if any.
local function find_differing(checkpoint, report)
  local name = key('replicas:' .. checkpoint)
  for _, pair in ipairs(report.replicas) do
    local known = call('HGET', name, pair[1])
    local rank, node, digest
    if known then
      rank, node, digest = string.match(known, '^(%d+) ([^\n]*)\n(.*)$')
    end
    if not known or tonumber(rank) == report.rank then
      call('HSET', name, pair[1], digits(report.rank) .. ' ' .. args.node .. '\n' .. pair[2])
    elseif digest ~= pair[2] then
      return tonumber(rank), node
    end
  end
end

-- Return the plan ID that all shards of a step must agree on. See `baftd.checkpoint.model.dedup_groups`.
local function job_plan(plan)
  return string.sub(plan, 1, 4) == 'nod1' and '' or plan
end

-- Return the first rank of this node that reported the step, and its deduplication plan.
local function first_on_node(checkpoint, report)
  local name, field = key('replicas:' .. checkpoint), 'plan of node ' .. args.node
  local known = call('HGET', name, field)
  if not known then
    call('HSET', name, field, report.rank .. ' ' .. report.plan)
    return report.rank, report.plan
  end
  return string.match(known, '^(%d+) (.*)$')
end

-- Handle a report of a verified shard in the node's memory. `rank_progress` is the rank's progress.
local function on_memory_report(report, rank_progress)
  local checkpoint, step = state.epoch .. '.' .. digits(report.step), report.step
  local bad = quarantined(checkpoint)
  if bad then
    return 'quarantined', bad
  end
  local part = args.node .. '\n' .. report.root .. report.tree
  if is_own(state.committed) then
    local done = select(2, parse(state.committed))
    if step < done then
      return 'dead', 'step ' .. done .. ' is committed'
    elseif step == done then
      call('HSET', key('committed'), report.rank, part)
      if call('HLEN', key('committed')) == number('world') then
        put('withdrawn', nil)
      end
      return 'committed', ''
    end
  end
  if not holds(rank_progress, step) then
    return 'dead', 'the rank no longer holds this step'
  end
  local entry = steps()[step]
  if not entry then
    -- State that 0.6.0 has stored can have this step's keys from a removed job of the same name. Check first, because
    -- a full server accepts every write of a script that has begun with a deletion.
    if call('EXISTS', key('parts:' .. checkpoint), key('replicas:' .. checkpoint)) > 0 then
      drop_step(step)
    end
    entry = { parts = 0, plan = job_plan(report.plan), first = report.rank }
    open[step], open_dirty[step] = entry, true
    touch()
    local missed = rank_that_missed(step)
    if missed then
      local reason = why_missed(missed, step)
      abort_step(step, missed, 'rank ' .. missed .. ': ' .. reason, reason)
    end
  end
  if entry.dead then
    return 'dead', entry.dead
  end
  local parts = key('parts:' .. checkpoint)
  local before = call('HGET', parts, digits(report.rank))
  if before and string.match(before, '\n(.*)$') ~= report.root .. report.tree then
    local reason = 'two different shards claim rank ' .. report.rank .. ' of step ' .. step
      .. ': from node ' .. node_of(before) .. ' and node ' .. args.node
    return quarantine(checkpoint, reason, { { report.rank, node_of(before) }, { report.rank, args.node } })
  end
  call('HSET', parts, digits(report.rank), part)
  if not before then
    entry.parts, open_dirty[step] = entry.parts + 1, true
  end
  local first, plan = entry.first, entry.plan
  if job_plan(report.plan) == plan then
    entry.first_on_node = entry.first_on_node or { first_on_node(checkpoint, report) } -- Only kept for this call.
    first, plan = unpack(entry.first_on_node)
  end
  if plan ~= report.plan then
    local reason = 'ranks ' .. first .. ' and ' .. report.rank .. ' saved it under different plans'
    abort_step(step, report.rank, reason, reason)
    return 'dead', reason
  end
  local rank, node = find_differing(checkpoint, report)
  if rank then
    local reason = 'replicas of step ' .. step .. ' differ: rank ' .. rank .. ' on node ' .. node .. ' and rank '
      .. report.rank .. ' on node ' .. args.node .. ' hold the same ranges with different bytes'
    return quarantine(checkpoint, reason, { { rank, node }, { report.rank, args.node } })
  end
  if entry.parts < number('world') then
    return 'pending', ''
  end
  commit(checkpoint, 'parts:' .. checkpoint)
  return 'committed', ''
end

-- Handle a report that a rank has loaded the checkpoint that the epoch resumed from. `held` lists the saving ranks
-- whose shards this node holds. If several nodes hold a rank's shard, prefer the one on which that rank now trains.
local function on_restored_report(report)
  if report.checkpoint ~= state.parent then
    return 'refused', 'fencing epoch ' .. state.epoch .. ' does not resume from step-' .. report.step .. '.e'
      .. parse(report.checkpoint)
  elseif state.committed and state.committed ~= state.parent then
    return 'committed', ''
  end
  local holders = state.committed and 'committed' or 'brought'  -- Already committed: a node has come back.
  call('HSET', key('loaded'), report.rank, args.node .. '\n')
  for _, rank in ipairs(report.held) do
    local at = call('HGET', key(holders), rank)
    if rank < number('saved') and (rank == report.rank or not at or at ~= call('HGET', key('loaded'), rank)) then
      call('HSET', key(holders), rank, args.node .. '\n')
    end
  end
  local complete = number('saved') > 0 and call('HLEN', key(holders)) == number('saved')
  complete = complete and call('HLEN', key('loaded')) == number('world')
  if state.committed then
    if complete then
      put('withdrawn', nil)
    end
    return 'committed', ''
  elseif not complete then
    return 'pending', ''
  end
  commit(report.checkpoint, 'brought')
  return 'committed', ''
end
