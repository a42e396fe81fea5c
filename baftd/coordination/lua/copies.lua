-- Which committed step is copied to other nodes, and when it is safe there. See baftd/checkpoint/commit/peer.py.

-- Whether it came after what is known that the start of epoch `start` had copies of this checkpoint made.
local function is_news(checkpoint, start)
  local known_epoch, known_step = parse(state.safe)
  local epoch, step = parse(checkpoint)
  if not known_epoch or start ~= number('copied_in') then
    return not known_epoch or start > number('copied_in')
  end
  return epoch > known_epoch or (epoch == known_epoch and step > known_step)
end

-- Whether each rank has loaded its own shard of what the epoch began from, and holds it.
local function answers_for_its_own()
  if state.withdrawn or call('HLEN', key('committed')) ~= call('HLEN', key('loaded')) then
    return false
  end
  local loaded, brought = read('loaded'), read('committed')
  for rank, node in pairs(loaded) do
    if brought[rank] ~= node then
      return false
    end
  end
  return true
end

-- Seconds until the newest committed step is to be copied, 0: now; nothing: it is not.
local function copy_due()
  local newest = state.committed
  if not ask.copies or not newest or not is_news(newest, number('epoch')) then
    return nil
  elseif not is_own(newest) then
    if state.copying or quarantined(newest) or not answers_for_its_own() then
      return nil
    end
    return math.max(0, number('copy_again') - now())
  elseif newest == state.not_copied or is_own(state.copying) or quarantined(newest) then
    return nil
  end
  local least = state.copy_heavy and ask.copies_seconds or math.min(ask.light_seconds, ask.copies_seconds)
  return state.copy_begun and math.max(0, number('copy_begun') + least - now()) or 0
end

-- The newest committed step is copied from now on, if none is. Whether it is; all must hear of it.
local function choose_copy()
  if copy_due() ~= 0 then
    return false
  end
  put('copying', state.committed)
  if is_own(state.committed) then
    put('copy_begun', now())
  end
  put('copy_heavy', nil)
  call('UNLINK', key('copied'))
  touch()
  publish()
  return true
end

-- A node says that the copies of a rank's shard are safe.
local function take_copy(one)
  local checkpoint = checkpoint_at(one.step)
  if checkpoint ~= state.copying then
    if checkpoint == state.safe then
      return 'committed', ''
    end
    return 'dead', 'this step is not being copied any more'
  end
  call('HSET', key('copied'), one.rank, args.node .. '\n')
  if not one.light then
    put('copy_heavy', 1)
  end
  if call('HLEN', key('copied')) < number('world') then
    return 'pending', ''
  end
  call('UNLINK', key('copied'))
  put('safe', checkpoint)
  put('peer', checkpoint)
  put('copied_in', state.epoch)
  put('copying', nil)
  touch()
  tell('committed', checkpoint, 'peer')
  choose_copy()
  return 'committed', ''
end
