-- Choose the committed step to replicate to peers, and track its progress. Mirrors baftd/checkpoint/commit/peer.py.

local choose_durable -- Defined in durable.lua.

-- Return true if this checkpoint, replicated in epoch `start`, is newer than the last known replicated one.
local function is_newer_replica(checkpoint, start)
  local known_epoch, known_step = parse(state.safe)
  local epoch, step = parse(checkpoint)
  if not known_epoch or start ~= number('copied_in') then
    return not known_epoch or start > number('copied_in')
  end
  return epoch > known_epoch or (epoch == known_epoch and step > known_step)
end

-- Return true if every rank has loaded, and holds, its own shard of the checkpoint that the epoch resumed from.
-- A caller that gets true starts a round, so only false is asked for repeatedly. The rank that made it false is checked
-- first, because it usually still does.
local function ranks_hold_own_shards()
  local loaded, committed = key('loaded'), key('committed')
  if state.withdrawn or call('HLEN', committed) ~= call('HLEN', loaded) then
    return false
  end
  local node = state.moved_rank and call('HGET', loaded, state.moved_rank)
  if node and node ~= call('HGET', committed, state.moved_rank) then
    return false
  end
  local entries = call('HGETALL', loaded)
  for i = 1, #entries, 2 do
    if entries[i + 1] ~= call('HGET', committed, entries[i]) then
      put('moved_rank', entries[i])
      return false
    end
  end
  return true
end

-- Return the seconds until the newest committed step is due for replication (0 for now), or nil if it will not be.
local function replication_due()
  local newest = state.committed
  if not caller.copies or not newest or not is_newer_replica(newest, number('epoch')) then
    return nil
  elseif not is_own(newest) then
    if state.copying or quarantined(newest) then
      return nil
    end
    local wait = number('copy_again') - now()
    return (wait > 0 or ranks_hold_own_shards()) and math.max(0, wait) or nil
  elseif (is_own(state.copying) and state.copying ~= state.not_copied) or quarantined(newest) then
    return nil
  elseif newest == state.not_copied then
    return not state.copying and not state.withdrawn and math.max(0, number('copy_again') - now()) or nil
  end
  if not state.copy_begun then
    return 0
  end
  local begun = number('copy_begun')
  if not state.copy_heavy then
    return math.max(0, begun + math.min(caller.light_seconds, caller.copies_seconds) - now())
  end
  local affordable_at = math.min(begun + number('copy_spacing'), number('copy_newest_at') + number('copy_idle'))
  return math.max(0, math.max(begun + caller.copies_seconds, affordable_at) - now())
end

-- Start replicating the newest committed step if it is due, and publish that. Return true if it started.
local function choose_replication()
  if caller.copies and state.committed ~= state.copy_newest then
    put('copy_newest', state.committed)
    put('copy_newest_at', now())
  end
  if replication_due() ~= 0 then
    return false
  end
  put('copying', state.committed)
  if is_own(state.committed) then
    put('copy_begun', now())
  end
  put('copy_heavy', nil)
  put('copy_spacing', nil)
  put('copy_idle', nil)
  put('leaving_out', nil)
  call('UNLINK', key('copied'))
  touch()
  if not (is_own(state.committed) and choose_durable(true)) then
    publish()
  end
  return true
end

-- Select the round that a previous coordinator has begun, if there is one.
local function continue_round(checkpoint)
  if caller.copies and checkpoint and not quarantined(checkpoint) and is_newer_replica(checkpoint, number('epoch')) then
    put('copying', checkpoint)
    put('leaving_out', nil)
    touch()
    publish()
  end
end

-- Drop a continued round, unless a node has named it too. Before the first commit, there can be no other round.
local function drop_round_unless(named)
  if state.copying and state.copying ~= named then
    put('copying', nil)
    touch()
    publish()
  end
end

-- Handle a report that a rank's shard has been replicated.
local function on_peer_report(report)
  local checkpoint = checkpoint_at(report.step)
  if checkpoint ~= state.copying then
    if checkpoint == state.safe then
      return 'committed', ''
    end
    return 'dead', 'this step is no longer being replicated'
  end
  call('HSET', key('copied'), digits(report.rank), args.node .. '\n')
  if not report.light then
    put('copy_heavy', 1)
  end
  if report.spacing > number('copy_spacing') then
    put('copy_spacing', report.spacing)
  end
  if report.idle > number('copy_idle') then
    put('copy_idle', report.idle)
  end
  if report.left_out and not state.leaving_out then
    put('leaving_out', report.left_out)
  end
  if call('HLEN', key('copied')) < number('world') then
    return 'pending', ''
  end
  call('UNLINK', key('copied'))
  put('safe', checkpoint)
  put('peer', checkpoint)
  put('left_out', state.leaving_out)
  put('copied_in', state.epoch)
  put('copying', nil)
  touch()
  emit('committed', checkpoint, 'peer')
  choose_replication()
  return 'committed', ''
end
