-- Which steps are snapshot: the longest interval that a node proposes. See baftd/checkpoint/commit/cadence.py.

local MARGIN, SECONDS, MOST_MARGIN, MOST_PENDING = 8, 2, 16384, 4

-- A cadence is {first step, every, probe, earlier ones}.
local function cadence()
  return cmsgpack.unpack(state.cadence)
end

local function newest_passed()
  local newest
  for _, one in pairs(standings()) do
    if not newest or one.passed > newest then
      newest = one.passed
    end
  end
  return newest
end

-- {node, incarnation, every, probe, rank, why, step, seconds of a step} of each live node that has proposed anything.
local function proposals()
  local found = {}
  for _, value in pairs(read('proposals')) do
    found[#found + 1] = cmsgpack.unpack(value)
  end
  return found
end

local function every_at(current, step)
  local found = current
  if step < current[1] and #current[4] > 0 then
    found = current[4][1]
    for _, one in ipairs(current[4]) do
      if one[1] <= step then
        found = one
      end
    end
  end
  return found[2]
end

-- Another cadence, from a step on that no rank has reached. Whether it has changed.
local function change_cadence(every, probe, said)
  local current = cadence()
  put('cadence_waits', nil)
  if every == current[2] and probe == current[3] then
    return false
  end
  local passed, newest, seconds = newest_passed(), 0, 0
  for _, one in ipairs(said) do
    newest = math.max(newest, one[7])
    if one[8] > 0 and (seconds == 0 or one[8] < seconds) then
      seconds = one[8]
    end
  end
  if newest > 0 then
    newest = math.max(newest, passed or 0)
  else
    newest = (passed or number('highest')) + every_at(current, passed or 0) - 1
  end
  local margin = MARGIN
  if seconds > 0 then
    margin = math.max(margin, math.ceil(math.min(SECONDS / seconds, MOST_MARGIN)))
  end
  local known, pending, first = {}, 0, 1
  for _, one in ipairs(current[4]) do
    known[#known + 1] = one
  end
  known[#known + 1] = { current[1], current[2], current[3] }
  for i, one in ipairs(known) do
    if one[1] > newest then
      pending = pending + 1
    end
    if one[1] <= (passed or 0) - margin then
      first = i
    end
  end
  if pending >= MOST_PENDING then
    put('cadence_waits', 1)
    return false
  end
  local begins, earlier = math.max(newest + margin, current[1]), {}
  for i = first, #known do
    if known[i][1] < begins then
      earlier[#earlier + 1] = known[i]
    end
  end
  while #earlier > MOST_PENDING + 2 do
    table.remove(earlier, 1)
  end
  put('cadence', cmsgpack.pack({ begins, every, probe, earlier }))
  return true
end

-- What follows from the proposals. Tells everybody if the view has changed.
local function settle_cadence()
  local said = proposals()
  if ask.fixed or #said == 0 then
    return
  end
  local longest, probe = said[1], 0
  for _, one in ipairs(said) do
    if one[3] > longest[3] or (one[3] == longest[3] and one[1] > longest[1]) then
      longest = one
    end
    probe = math.max(probe, one[4])
  end
  for _, one in ipairs(said) do
    if one[4] == 0 then
      probe = 0
    end
  end
  local by = { longest[1], longest[3], longest[4], longest[5], longest[6], longest[7], longest[8] }
  local before = state.cadence_by and cmsgpack.unpack(state.cadence_by) or {}
  put('cadence_by', cmsgpack.pack(by))
  local other = before[1] ~= by[1] or before[2] ~= by[2] or before[4] ~= by[4] or before[5] ~= by[5]
  if change_cadence(longest[3], probe, said) or other then
    touch()
    publish()
  end
end

-- Ranks have gone on: a change that had to wait may be due.
local function go_on()
  if state.cadence_waits then
    settle_cadence()
  end
end

-- Where the settings fix the interval, it is theirs, whatever was agreed before.
local function keep_fixed()
  if ask.fixed then
    put('cadence_by', nil)
    if change_cadence(ask.interval, 0, {}) then
      touch()
      publish()
    end
  end
end
