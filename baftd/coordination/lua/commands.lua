-- The commands that daemons run on a job. Each returns its result, and `reply` adds the state that the caller lacks.

local command = {}

local function is_fenced()
  return args.epoch ~= number('epoch') or args.start ~= state.incarnation
end

function command.view()
end

-- Add the node to the job. Return false if a newer instance of it has joined. `since_write` is the seconds for which
-- the node has seen no durable write begin, which restores the timer of a server that has lost it.
function command.join()
  local known = call('HGET', key('nodes'), args.node)
  if known and known > args.incarnation then
    return false
  end
  if known and known ~= args.incarnation then
    withdraw(args.node, 'node ' .. args.node .. ' has lost its memory')
    publish()
  end
  call('HSET', key('nodes'), args.node, args.incarnation)
  if args.since_write and now() - args.since_write < number('decided_at') then
    put('decided_at', now() - args.since_write)
  end
  return true
end

-- Continue the copies of a previous coordinator that the first node names, for as long as the others name the same.
function command.continue_copies()
  if is_fenced() or args.store == state.store or state.committed then
    return
  elseif not state.copies_named then
    put('copies_named', 1)
    continue_write(args.persisting)
    continue_round(args.replicating)
  else
    drop_write_unless(args.persisting)
    drop_round_unless(args.replicating)
  end
end

-- Remove nodes whose leases expired, given as {name, instance ID, reason}.
function command.lost()
  for _, item in ipairs(args.nodes) do
    if call('HGET', key('nodes'), item[1]) == item[2] then
      call('HDEL', key('nodes'), item[1])
      withdraw(item[1], 'node ' .. item[1] .. ' is lost: ' .. item[3])
    end
  end
end

-- Process one node's rank reports in order. Return a verdict and a detail for each.
function command.report()
  local answers, ranks, all, rank_progress, moved = {}, {}, {}, {}, {}
  local known = call('HGET', key('nodes'), args.node)
  local chosen_after -- The number of changes after which replication and durable writes were last considered.
  for i, report in ipairs(args.said) do
    all[i] = digits(report.rank)
  end
  for i, progress in ipairs(call('HMGET', key('ranks'), unpack(all))) do
    rank_progress[args.said[i].rank] = progress or nil
  end
  for _, report in ipairs(args.said) do
    local event_count = #events
    local verdict, detail = check_report(report, known)
    if not verdict then
      ranks[#ranks + 1] = report.rank
      if report.kind == 'restored' then
        for _, rank in ipairs(report.held) do
          ranks[#ranks + 1] = rank
        end
        local before = state.committed
        verdict, detail = on_restored_report(report)
        if state.committed ~= before then
          choose_replication()
        end
      else
        see_step(report.step)
        local progress = update_progress(report, rank_progress[report.rank], report.reason or 'the snapshot was discarded')
        if progress ~= rank_progress[report.rank] then
          rank_progress[report.rank], moved[report.rank] = progress, progress
        end
        if report.kind == 'skip' then
          if report.step > 0 then
            call('HSET', key('ranks'), 'skip ' .. report.rank, report.step .. ' ' .. report.reason)
          end
          abort_unreported(report)
        end
        retry_deferred_cadence()
        if report.kind == 'skip' then
          verdict, detail = 'dead', ''
        elseif report.kind == 'memory' then
          verdict, detail = on_memory_report(report, progress)
          if chosen_after ~= changes then
            chosen_after = changes
            choose_replication()
            choose_durable()
          end
        elseif report.kind == 'peer' then
          verdict, detail = on_peer_report(report)
        else
          verdict, detail = on_durable_report(report)
        end
      end
    end
    if #events > event_count then
      publish()
    end
    if #events > event_count or report.kind == 'skip' then
      finish_if_done()
    end
    answers[#answers + 1] = { verdict, detail }
  end
  local written = {}
  for rank, progress in pairs(moved) do
    written[#written + 1] = digits(rank)
    written[#written + 1] = progress
  end
  if #written > 0 then
    call('HSET', key('ranks'), unpack(written))
  end
  if #ranks > 0 then
    track_ranks(ranks)
  end
  return answers
end

-- Run due timers and repeat an unanswered manifest request. Return the seconds until the next tick, or false.
function command.tick()
  choose_durable()
  choose_replication()
  if state.complete and writer() == args.node then
    request_manifest()
  end
  local copies = replication_due()
  if not caller.durable or not caller.seconds or state.pending then
    return copies or false
  end
  local left = number('decided_at') + caller.seconds - now()
  left = left > 0 and left or caller.seconds / 10
  return copies and math.min(copies, left) or left
end

function command.propose()
  if is_fenced() then
    return 'fenced'
  elseif call('HGET', key('nodes'), args.node) ~= args.incarnation then
    return 'not joined'
  end
  local proposed = cmsgpack.pack(args.proposal)
  if call('HGET', key('proposals'), args.node) ~= proposed then
    call('HSET', key('proposals'), args.node, proposed)
    resolve_cadence(args.proposal)
  end
end

function command.want_durable()
  if is_fenced() then
    return 'fenced'
  end
  local wanted, durable = checkpoint_at(args.step), state.durable
  if durable == wanted or (is_own(durable) and (not is_own(wanted) or select(2, parse(durable)) >= args.step)) then
    return
  end
  if not state.pending or select(2, parse(state.pending)) < args.step then
    put('wanted', math.max(args.step, number('wanted')))
    local is_ready = is_own(state.committed) and select(2, parse(state.committed)) >= number('wanted')
    if args.replace and is_ready and state.pending and not state.complete then
      drop_pending()
    end
  end
  choose_durable()
end

function command.want_older()
  if is_fenced() then
    return 'fenced'
  end
  if not caller.durable then
    return
  end
  if args.checkpoint == state.pending then
    put('pending_optional', args.optional and state.pending_optional or nil)
  elseif args.checkpoint ~= state.durable and not (args.optional and state.wanted_older) then
    put('wanted_older', args.checkpoint)
    put('older_wanted_in', state.epoch)
    put('older_optional', args.optional and 1 or nil)
  end
  choose_durable()
end

-- Return the shards for a checkpoint's manifest, or nothing if the manifest is no longer needed.
function command.written()
  if state.pending == args.checkpoint and state.complete then
    return call('HGETALL', key('written:' .. args.checkpoint))
  end
end

function command.manifest_written()
  local is_pending = state.pending == args.checkpoint and state.complete
  local is_unloaded_parent = state.parent == args.checkpoint and not state.committed
  if is_pending then
    local epoch, step = parse(args.checkpoint)
    local known_epoch, known_step = parse(state.durable)
    if not known_epoch or epoch > known_epoch or (epoch == known_epoch and step > known_step) then
      put('durable', args.checkpoint)
    end
    drop_pending()
  elseif is_unloaded_parent and state.durable ~= args.checkpoint then
    put('durable', args.checkpoint)
    put('wanted', nil)
    touch()
    publish()
  else
    return
  end
  emit('committed', args.checkpoint, 'durable')
  choose_durable()
  emit('retain')
  finish_if_done()
end

function command.durable_failed()
  if is_fenced() or not state.pending or select(2, parse(state.pending)) ~= args.step then
    return
  end
  if not state.pending_optional or state.complete then
    emit('given_up', state.pending, args.rank, args.reason, 'durable')
  end
  local newest = state.pending == state.committed
  drop_pending()
  if call('HLEN', key('finishing')) > 0 then
    put('gave_up', newest and 1 or nil)
  else
    choose_durable() -- A newer step may have been requested.
  end
  finish_if_done()
end

function command.replicate_now()
  local newest = state.committed
  if is_fenced() or not is_own(newest) or newest == state.copying or quarantined(newest) then
    return
  elseif not is_newer_replica(newest, number('epoch')) then
    return
  elseif state.copying and select(2, parse(state.copying)) == args.instead_of then
    put('copying', nil)
  end
  put('copy_begun', nil)
  choose_replication()
end

function command.copy_failed()
  if is_fenced() or not state.copying or select(2, parse(state.copying)) ~= args.step then
    return
  end
  emit('given_up', state.copying, args.rank, args.reason, 'peer')
  put('not_copied', state.copying)
  put('copying', nil)
  put('copy_begun', args.pause > 0 and now() + args.pause or nil)
  put('copy_again', now() + math.max(args.pause, caller.again_seconds))
  touch()
  publish()
end

function command.finish()
  if is_fenced() then
    return 'fenced'
  end
  call('HSET', key('finishing'), args.rank, args.step)
  finish_if_done()
end

-- Return true if the checkpoint is in the current lineage, according to the limits that Python computed.
local function is_in_lineage(checkpoint)
  local epoch, step = parse(checkpoint)
  local limit = epoch and args.limits[tostring(epoch)]
  return limit and (limit < 0 or step <= limit)
end

-- Restore a node's knowledge of the last replicated checkpoint and the epoch that replicated it, in case the store has
-- lost it.
function command.teach()
  if args.lineage ~= number('lineage') then
    return 'conflict'
  elseif not is_newer_replica(args.checkpoint, args.copied_in) then
    return
  end
  put('safe', args.checkpoint)
  put('copied_in', args.copied_in)
  put('peer', args.valid and args.checkpoint or nil)
  touch()
  publish()
end

-- Write history records that Python computed, by compare-and-set on the store ID and the lineage version. After a
-- failover, the same version can stand for a different history.
function command.write()
  if args.lineage ~= number('lineage') or (args.store ~= '' and args.store ~= state.store) then
    return 'conflict'
  elseif args.unbegun and (state.committed or call('EXISTS', key('ranks')) == 1) then
    return 'begun'
  end
  see_step(args.highest)
  if not next(args.records) then
    return
  end
  for name, record in pairs(args.records) do
    call('HSET', key('history'), name, record)
  end
  put('lineage', number('lineage') + 1)
  local first = next(args.records)
  local is_one_epoch = not next(args.records, first) and string.match(first, '^epoch%.')
  put('changed_epoch', is_one_epoch and state.lineage .. ' ' .. first or nil)
  put('durable', args.durable or state.durable)
  put('finished', args.finished or state.finished)
  local is_new_epoch = tostring(args.head.epoch) ~= state.epoch or args.head.incarnation ~= state.incarnation
  if is_new_epoch then
    drop_open_steps() -- Their keys are named after the previous epoch.
  end
  for _, name in ipairs({ 'epoch', 'incarnation', 'world', 'parent', 'saved' }) do
    put(name, args.head[name])
  end
  if is_new_epoch then
    reset_epoch()
  elseif args.unbegun then
    call('UNLINK', key('loaded'), key('brought'))
    put('decided_step', select(2, parse(state.parent)) or 0)
  end
  if not is_in_lineage(state.durable) then
    put('durable', nil)
  end
  put('peer', is_in_lineage(state.safe) and not quarantined(state.safe) and state.safe or nil)
  if state.copying and quarantined(state.copying) then
    put('copying', nil)
  end
  for _, item in ipairs(args.news) do
    emit(unpack(item))
  end
  touch()
  publish()
end

-- Return the node on which rank 0 of the attempt runs, if a commit shows it.
function command.rank_zero()
  local part = not is_fenced() and call('HGET', key(is_own(state.committed) and 'committed' or 'loaded'), 0)
  return part and node_of(part)
end

function command.add_participants()
  list_participants(args.nodes)
end

function command.participants()
  return { listed_from() or 0, call('HGETALL', key('participants')) }
end

function command.leave_notice()
  call('HSET', key('notices'), args.kind, args.text)
end

function command.read_notice()
  return call('HGET', key('notices'), args.kind)
end

-- The first node to ask leads the job's attempts. `instead` names a lost leader to replace.
function command.lead()
  local name = key('lead')
  local leader = call('GET', name)
  if not leader or leader == args.instead then
    leader = args.node
    call('SET', name, leader, 'EX', 86400)
  end
  return leader
end

-- Acquire the lease on the restore plan. If another holder has it, return that holder and its remaining seconds.
function command.lease()
  local left = number('lease_ends') - now()
  if state.holder and state.holder ~= args.holder and left > 0 then
    return { state.holder, left }
  end
  put('holder', args.holder)
  put('lease_ends', now() + args.seconds)
end

function command.release()
  if state.holder == args.holder then
    put('holder', nil)
  end
end

if ARGV[1] == 'forget' then
  drop_open_steps()
  for _, name in ipairs({
    'state', 'history', 'nodes', 'seats', 'ranks', 'standings', 'steps', 'committed', 'loaded', 'brought', 'copied',
    'written:' .. (state.pending or ''), 'finishing', 'proposals', 'news', 'lead', 'participants', 'notices',
  }) do
    call('UNLINK', key(name))
  end
  return ''
end

if ARGV[1] == 'view' and not state.store and caller.store == '' then
  return '' -- The job is unknown, and a query must not create it.
elseif not check_store() then
  return 'moved ' .. (state.server or '')
end
return reply(command[ARGV[1]]() or false)
