-- The snapshot schedule: the longest interval that any node proposes. Mirrors baftd/checkpoint/commit/cadence.py.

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
-- stride}. Daemons up to release 0.2.0 leave out the stride.
local function proposals()
  local result = {}
  for _, value in pairs(read('proposals')) do
    result[#result + 1] = cmsgpack.unpack(value)
  end
  return result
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
local function change_cadence(every, probe, proposed)
  local current = cadence()
  put('cadence_waits', nil)
  if every == current[2] and probe == current[3] then
    return false
  end
  local passed, newest, seconds, stride = newest_passed(), 0, 0, 1
  for _, item in ipairs(proposed) do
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
  local margin = MARGIN * stride
  if seconds > 0 then
    margin = math.max(margin, math.ceil(math.min(SECONDS / seconds, MAX_MARGIN)))
  end
  local known, pending, first = {}, 0, 1
  for _, item in ipairs(current[4]) do
    known[#known + 1] = item
  end
  known[#known + 1] = { current[1], current[2], current[3] }
  for i, item in ipairs(known) do
    if item[1] > newest then
      pending = pending + 1
    end
    if item[1] <= (passed or 0) - margin then
      first = i
    end
  end
  if pending >= MAX_PENDING then
    put('cadence_waits', 1)
    return false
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

-- Derive the schedule from the proposals, and publish the view if it changed.
local function resolve_cadence()
  local proposed = proposals()
  if #proposed == 0 then
    return
  end
  local longest, probe = proposed[1], 0
  for _, item in ipairs(proposed) do
    if item[3] > longest[3] or (item[3] == longest[3] and item[1] > longest[1]) then
      longest = item
    end
    probe = math.max(probe, item[4])
  end
  for _, item in ipairs(proposed) do
    if item[4] == 0 or caller.fixed then
      probe = 0
    end
  end
  local by = { longest[1], longest[3], longest[4], longest[5], longest[6], longest[7], longest[8] }
  local before = state.cadence_by and cmsgpack.unpack(state.cadence_by) or {}
  put('cadence_by', cmsgpack.pack(by))
  local other = before[1] ~= by[1] or before[2] ~= by[2] or before[4] ~= by[4] or before[5] ~= by[5]
  put('cadence_minimum', caller.fixed and caller.interval or nil)
  if change_cadence(math.max(longest[3], number('cadence_minimum')), probe, proposed) or other then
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
    if change_cadence(caller.interval, 0, {}) then
      touch()
      publish()
    end
  end
end
