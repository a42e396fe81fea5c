-- The nodes that have had ranks of the job. See baftd/checkpoint/model/participants.py.

-- Return the first epoch from which the list is complete, or false. A commit shows that all ranks have reported.
local function listed_from()
  if state.listed_store == state.store and number('listed_until') >= number('epoch') then
    return number('listed_from')
  end
  return state.committed ~= nil and number('epoch')
end

-- List the nodes of the epoch that is about to be opened.
local function list_participants(nodes)
  local epoch = number('epoch') + 1
  put('listed_from', listed_from() or epoch)
  put('listed_until', epoch)
  put('listed_store', state.store)
  for _, node in ipairs(nodes) do
    call('HSET', key('participants'), node, epoch)
  end
end
