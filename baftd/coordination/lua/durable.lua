-- What becomes durable, and how a job ends. See baftd/checkpoint/commit/durable.py.

-- The newest committed step becomes durable if it is due. Whether it does; all must hear of it.
local function decide()
  if not ask.durable or state.pending or not state.committed or state.committed == state.durable then
    return false
  end
  local step = select(2, parse(state.committed))
  local wanted = state.wanted and step >= number('wanted')
  local due = ask.steps and math.floor(step / ask.steps) > math.floor(number('decided_step') / ask.steps)
  due = due or (ask.seconds and now() - number('decided_at') >= ask.seconds)
  if not (wanted or due) or not (is_own(state.committed) or answers_for_its_own()) then
    return false
  end
  put('pending', state.committed)
  put('decided_step', step)
  put('decided_before', state.decided_at)
  put('decided_at', now())
  if wanted then
    put('wanted', nil)
  end
  touch()
  publish()
  return true
end

-- The node that names the checkpoint complete: that of the first part whose node still takes part.
local function writer()
  for rank = 0, number('world') - 1 do
    local node = node_of(call('HGET', key('written:' .. state.pending), rank))
    if call('HEXISTS', key('nodes'), node) == 1 then
      return node
    end
  end
end

local function ask_for_manifest()
  local node = writer()
  if node then
    tell('manifest', node, state.pending)
  end
end

local function take_durable(one)
  local checkpoint = checkpoint_at(one.step)
  if checkpoint == state.durable then
    return 'committed', ''
  elseif checkpoint ~= state.pending then
    return 'dead', 'this step is not being made durable any more'
  end
  call('HSET', key('written:' .. checkpoint), one.rank, args.node .. '\n' .. one.part)
  if not state.complete and call('HLEN', key('written:' .. checkpoint)) == number('world') then
    put('complete', 1)
    ask_for_manifest()
    publish()
  end
  return 'pending', ''
end

local function drop_pending()
  call('UNLINK', key('written:' .. state.pending))
  put('pending', nil)
  put('complete', nil)
  touch()
  publish()
end

-- End the job if all ranks have finished and nothing is under way any more.
local function conclude()
  local finishing = call('HLEN', key('finishing'))
  if finishing == 0 or finishing < number('world') or state.pending then
    return
  end
  for _, one in pairs(steps()) do
    if not one.dead then
      return -- some rank holds a step that the others may yet complete
    end
  end
  if state.committed and state.committed == state.durable then
    tell('finished', state.durable, 'durable')
    if state.finished ~= state.epoch then
      put('finished', state.epoch)
      touch()
      publish()
    end
  elseif not is_own(state.committed) or not ask.durable or state.gave_up then
    tell('finished', state.committed or (not is_own(state.durable) and state.parent) or false, 'memory')
  else
    put('wanted', select(2, parse(state.committed)))
    decide()
  end
end
