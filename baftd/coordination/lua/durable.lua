-- Choose the steps to make durable, and finish the job. Mirrors baftd/checkpoint/commit/durable.py.

local EARLY_SHARE = 0.9

-- Start making a requested older step durable, or the newest committed one if it is due, and publish that. Return true
-- if a write has started.
function choose_durable(early)
  if state.wanted_older and not state.pending then
    -- State that an earlier release has stored can have a request from a previous epoch.
    local is_current = state.older_wanted_in == state.epoch or is_own(state.wanted_older)
    put('pending', is_current and state.wanted_older or nil)
    put('pending_optional', is_current and state.older_optional or nil)
    put('wanted_older', nil)
    if state.pending then
      touch()
      publish()
      return true
    end
  end
  if not caller.durable or state.pending or not state.committed or state.committed == state.durable then
    return false
  end
  local step = select(2, parse(state.committed))
  local wanted = state.wanted and step >= number('wanted')
  local due = caller.steps and math.floor(step / caller.steps) > math.floor(number('decided_step') / caller.steps)
  due = due or (caller.seconds and now() - number('decided_at') >= caller.seconds)
  early = early and caller.seconds and now() - number('decided_at') >= EARLY_SHARE * caller.seconds
  if not (wanted or due or early) or not (is_own(state.committed) or ranks_hold_own_shards()) then
    return false
  end
  put('pending', state.committed)
  put('decided_step', step)
  put('decided_at', (wanted or due) and now() or number('decided_at') + caller.seconds)
  if wanted then
    put('wanted', nil)
  end
  touch()
  publish()
  return true
end

-- Return the node that writes the manifest: that of the lowest rank whose node is still in the job.
local function writer()
  for rank = 0, number('world') - 1 do
    local node = node_of(call('HGET', key('written:' .. state.pending), rank))
    if call('HEXISTS', key('nodes'), node) == 1 then
      return node
    end
  end
end

local function request_manifest()
  local node = writer()
  if node then
    emit('manifest', node, state.pending)
  end
end

local function on_durable_report(report)
  -- The pending step may precede the resume checkpoint.
  local checkpoint = select(2, parse(state.pending)) == report.step and state.pending or checkpoint_at(report.step)
  if checkpoint == state.durable then
    return 'committed', ''
  elseif checkpoint ~= state.pending then
    return 'dead', 'this step is no longer being persisted'
  end
  call('HSET', key('written:' .. checkpoint), report.rank, args.node .. '\n' .. report.part)
  if not state.complete and call('HLEN', key('written:' .. checkpoint)) == number('world') then
    put('complete', 1)
    request_manifest()
    publish()
  end
  return 'pending', ''
end

local function drop_pending()
  call('UNLINK', key('written:' .. state.pending))
  put('pending', nil)
  put('pending_optional', nil)
  put('pending_continued', nil)
  put('complete', nil)
  touch()
  publish()
end

-- Select the write that a previous coordinator has begun, if there is one.
local function continue_write(checkpoint)
  if caller.durable and checkpoint and checkpoint ~= state.durable and not state.pending then
    put('pending', checkpoint)
    put('pending_continued', 1)
    put('decided_step', math.max(number('decided_step'), (select(2, parse(checkpoint)))))
    touch()
    publish()
  end
end

-- Replace a continued write with a request, unless a node has named it too.
local function drop_write_unless(named)
  if state.pending_continued and not state.complete and state.pending ~= named then
    put('wanted', math.max(number('wanted'), (select(2, parse(state.pending)))))
    drop_pending()
  end
end

-- Return true if no rank has trained since a durable checkpoint was resharded, which commits nothing.
local function ends_at_durable_parent()
  if state.committed or not state.parent or state.parent ~= state.durable then
    return false
  end
  local parent_step = select(2, parse(state.parent))
  for _, step in ipairs(call('HVALS', key('finishing'))) do
    if tonumber(step) > parent_step then
      return false
    end
  end
  return true
end

-- Finish the job once all ranks have finished and nothing is in progress.
local function finish_if_done()
  local finishing = call('HLEN', key('finishing'))
  if finishing == 0 or finishing < number('world') or state.pending then
    return
  end
  for _, item in pairs(steps()) do
    if not item.dead then
      return -- A rank holds a step that the others may still complete.
    end
  end
  local is_committed_durable = state.committed and state.committed == state.durable
  if is_committed_durable or ends_at_durable_parent() then
    emit('finished', state.durable, 'durable')
    if state.finished ~= state.epoch then
      put('finished', state.epoch)
      touch()
      publish()
    end
  elseif not is_own(state.committed) or not caller.durable or state.gave_up then
    emit('finished', state.committed or (not is_own(state.durable) and state.parent) or false, 'memory')
  else
    put('wanted', select(2, parse(state.committed)))
    choose_durable()
  end
end
