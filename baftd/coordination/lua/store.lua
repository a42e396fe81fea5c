-- Store identity. Whenever data may have been lost (missing keys, a server restart or a failover), the job gets a new
-- store ID that sorts after all earlier ones. Nodes that see a new ID report everything again.

-- Discard the state of the previous epoch. An unfinished durable write or request becomes a request in the new one.
local function reset_epoch()
  local is_owed = state.pending or state.wanted or state.wanted_older
  drop_open_steps()
  if state.pending then
    call('UNLINK', key('written:' .. state.pending))
  end
  for _, name in ipairs({ 'ranks', 'standings', 'seats', 'committed', 'loaded', 'brought', 'copied', 'finishing' }) do
    call('UNLINK', key(name))
  end
  progress, progress_dirty = {}, {}
  for _, name in ipairs({
    'committed', 'withdrawn', 'pending', 'complete', 'wanted', 'gave_up', 'copying', 'copy_begun', 'copy_heavy',
    'copy_again', 'not_copied', 'copy_spacing', 'copy_idle', 'copy_newest', 'copy_newest_at', 'wanted_older',
    'older_wanted_in', 'older_optional', 'pending_optional', 'left_out', 'pending_continued', 'copies_named',
  }) do
    put(name, nil)
  end
  put('decided_step', select(2, parse(state.parent)) or 0)
  if is_owed then
    put('wanted', state.decided_step)
  end
  if state.cadence_epoch ~= state.epoch then
    put('cadence_epoch', state.epoch)
    local current = cadence()
    put('cadence', cmsgpack.pack({ 0, current[2], current[3], {} }))
    call('UNLINK', key('proposals'))
  end
  touch()
end

local function new_store()
  local before = math.max(
    tonumber(string.sub(state.store or '0', 1, 16), 16),
    tonumber(string.sub(caller.store ~= '' and caller.store or '0', 1, 16), 16)
  )
  put('store', string.format('%016x', before + 1) .. caller.random)
  put('server', caller.server)
  if not state.epoch then
    put('epoch', 0)
    put('cadence_epoch', 0)
    put('cadence', cmsgpack.pack({ 0, caller.interval, 0, {} }))
  end
  call('UNLINK', key('nodes'), key('proposals'), key('news'))
  put('news', nil)
  reset_epoch()
  put('wanted', nil)
  put('decided_at', state.decided_at or now()) -- If it was lost, the nodes correct it as they join.
  if is_own(state.durable) then
    put('decided_step', select(2, parse(state.durable)))
  end
  publish()
end

-- Start a new store if needed. Return false if the caller may have an outdated identity of the server, which changes
-- when a first replica attaches. Some servers do not let scripts ask for it, so the caller must read it again. It then
-- names the stored identity that it has seen before, which proves that its own is the newer one.
local function check_store()
  if state.server ~= caller.server and caller.replaces ~= (state.server or '') then
    return false
  end
  if state.server ~= caller.server or caller.store > state.store then
    new_store()
  end
  apply_fixed_cadence()
  return true
end
