-- The snapshot schedule: the longest interval that any node proposes. Mirrors baftd/checkpoint/commit/cadence.py.
--
-- Every release derives the schedule whenever it changes a proposal. A new proposal therefore only has to be compared
-- with those that decided last time. All of them are read if one of those has changed, or if the schedule changes.

local MARGIN, SECONDS, MAX_MARGIN, MAX_PENDING = 8, 2, 16384, 4

-- Return the schedule: {first step, interval, probe period, earlier schedules}.
local function cadence()
  return cmsgpack.unpack(state.cadence)
end

-- Return the newest step that a rank has passed, which is at least the resumed one, or nil if none has reported.
local function newest_passed()
  local newest
  for _, item in pairs(progress_groups()) do
    if not newest or item.passed > newest then
      newest = item.passed
    end
  end
  return newest and math.max(newest, select(2, parse(state.parent)) or 0)
end

-- Return each live node's proposal: {node, instance ID, interval, probe period, rank, reason, step, step seconds,
-- stride}. Those that releases up to 0.2.0 have stored lack the stride.
local function proposals()
  local result = {}
  for _, value in pairs(read('proposals')) do
    result[#result + 1] = cmsgpack.unpack(value)
  end
  return result
end

local function proposal_of(node)
  local packed = node and call('HGET', key('proposals'), node)
  return packed and cmsgpack.unpack(packed)
end

-- Return true if too many changes of the schedule begin after the step `newest` to publish another.
local function has_too_many_pending(current, newest)
  local pending = current[1] > newest and 1 or 0
  for _, item in ipairs(current[4]) do
    if item[1] > newest then
      pending = pending + 1
    end
  end
  return pending >= MAX_PENDING
end

local function every_at(current, step)
  local result = current
  if step < current[1] and #current[4] > 0 then
    result = current[4][1]
    for _, item in ipairs(current[4]) do
      if item[1] <= step then
        result = item
      end
    end
  end
  return result[2]
end

-- Change the schedule, starting at a step that no rank has reached. Return true if it changed.
local function change_cadence(every, probe, uses_proposals)
  local current = cadence()
  put('cadence_waits', nil)
  if every == current[2] and probe == current[3] then
    return false
  end
  local passed, newest, seconds, stride = newest_passed(), 0, 0, 1
  for _, item in ipairs(uses_proposals and proposals() or {}) do
    newest, stride = math.max(newest, item[7]), math.max(stride, item[9] or 1)
    if item[8] > 0 and (seconds == 0 or item[8] < seconds) then
      seconds = item[8]
    end
  end
  if newest > 0 then
    newest = math.max(newest, passed or 0)
  else
    newest = (passed or number('highest')) + every_at(current, passed or 0) - 1
  end
  if has_too_many_pending(current, newest) then
    put('cadence_waits', 1)
    return false
  end
  local margin = MARGIN * stride
  if seconds > 0 then
    margin = math.max(margin, math.ceil(math.min(SECONDS / seconds, MAX_MARGIN)))
  end
  local known, first = {}, 1
  for _, item in ipairs(current[4]) do
    known[#known + 1] = item
  end
  known[#known + 1] = { current[1], current[2], current[3] }
  for i, item in ipairs(known) do
    if item[1] <= (passed or 0) - margin then
      first = i
    end
  end
  local begins, earlier = math.max(newest + margin, current[1]), {}
  for i = first, #known do
    if known[i][1] < begins then
      earlier[#earlier + 1] = known[i]
    end
  end
  while #earlier > MAX_PENDING + 2 do
    table.remove(earlier, 1)
  end
  put('cadence', cmsgpack.pack({ begins, every, probe, earlier }))
  return true
end

-- Return the proposal with the longest interval, if there is any. `before` decided last time, and wins a tie.
local function longest_proposal(before, changed)
  local longest = proposal_of(before[1])
  if longest and longest[3] >= before[2] then
    return changed and changed[3] > longest[3] and changed or longest
  end
  longest = nil
  for _, item in ipairs(proposals()) do
    if not longest or item[3] > longest[3] or (item[3] == longest[3] and item[1] > longest[1]) then
      longest = item
    end
  end
  return longest
end

-- The longest probe period wins, unless a node disables probes with 0.
local function overrides_probe(probe, other)
  return other ~= 0 and (probe == 0 or probe > other)
end

-- Return the probe period that the proposals result in. There must be at least one.
local function agreed_probe(changed)
  if caller.fixed then
    return 0
  end
  local current, deciding = cadence()[3], proposal_of(state.probe_by)
  local is_still_proposed = not state.cadence_waits and deciding and deciding[4] == current
  if is_still_proposed and not (changed and overrides_probe(changed[4], current)) then
    return current
  end
  deciding = nil
  for _, item in ipairs(proposals()) do
    if not deciding or overrides_probe(item[4], deciding[4]) or (item[4] == deciding[4] and item[1] > deciding[1]) then
      deciding = item
    end
  end
  put('probe_by', deciding[1])
  return deciding[4]
end

-- Return true if a deferred change must wait longer. The steps of the other proposals were too early for it before.
local function is_still_deferred(longest, changed)
  if not state.cadence_waits or longest[7] == 0 then
    return false
  end
  return has_too_many_pending(cadence(), math.max(longest[7], changed and changed[7] or 0, newest_passed() or 0))
end

-- Derive the schedule from the proposals, and publish the view if it changed. `changed` is a new one, or nil.
local function resolve_cadence(changed)
  local before = state.cadence_by and cmsgpack.unpack(state.cadence_by) or {}
  local longest = longest_proposal(before, changed)
  if not longest then
    return
  end
  local by = { longest[1], longest[3], longest[4], longest[5], longest[6], longest[7], longest[8] }
  put('cadence_by', cmsgpack.pack(by))
  local other = before[1] ~= by[1] or before[2] ~= by[2] or before[4] ~= by[4] or before[5] ~= by[5]
  put('cadence_minimum', caller.fixed and caller.interval or nil)
  local every = math.max(longest[3], number('cadence_minimum'))
  local has_changed = not is_still_deferred(longest, changed) and change_cadence(every, agreed_probe(changed), true)
  if has_changed or other then
    touch()
    publish()
  end
end

-- Retry a deferred schedule change after ranks have advanced.
local function retry_deferred_cadence()
  if state.cadence_waits then
    resolve_cadence()
  end
end

-- An interval that is fixed by the settings overrides an agreement that was reached under other settings.
local function apply_fixed_cadence()
  if caller.fixed and number('cadence_minimum') ~= caller.interval then
    put('cadence_by', nil)
    if change_cadence(caller.interval, 0, false) then
      touch()
      publish()
    end
  end
end
