-- The lock protocol for Redis. Each request carries one or more calls. If a call fails, the others still run. This is a script,
-- because a MULTI transaction can't first check for waiters or for a cancelled request (rule R3).
--
-- The client defines COPIES in front of this text. It is true for a server that may evict keys with a TTL (rule D13).
--
-- KEYS contains the five keys of each call's lock, or six with COPIES, in the order of the list below. It may end with a key that no
-- call uses. A request with a single call may instead contain only the lock's own key.
--
-- ARGV contains two arguments for each call: an id, and one of these operations:
--   acquire|TTL|options    Takes the lock, or enters the queue if the options contain a channel.
--   stay|TTL|options       Renews a waiter's queue entry, but does not create a new one.
--   renew|TTL|options      Extends a lease. For a parked lock, the options are the id of the request, or "step". Neither a step nor a
--                          repeated request shortens the time (rule P6).
--   keep|TTL|options       The same, but uses only the lock's own key.
--   remove|duration        Removes a holder or a waiter. Ignores late `acquire` calls with this id for that long.
--   transfer|TTL|options   Gives an exclusive lock to this id, with a new token. The options are "duration|holder|mark|label". Ignores
--                          late `acquire` calls of that holder for the duration. If the holder's last step has another mark, the reply
--                          is {'step', that mark}, so that a late request can't take a ticket from a later step.
--   inspect|0              Returns the holders and the waiters.
--   sweep|0                Removes an outdated copy, and returns whether there was one.
--
-- Each id identifies one acquisition. Its options are "mode|tokens|channel|label". The mode is "exclusive", "shared", or a permit mode
-- such as "permit:3". "tokens" is the number of fencing tokens for the lease. The server notifies the waiter on "channel". Times are
-- in milliseconds. A fencing token is the grant time in microseconds or the last token plus one, whichever is larger.
--
-- A lock named "a" uses the following keys. All of them have a TTL, except a copy, the fence key beside it, and a ticket.
--   a                   An exclusive lock: "id|token|last token|label".
--                       A shared lock or permits: a prefix such as "~shared" or "~permit:3", and the holders as JSON. The prefix
--                       has the smallest limit of the holders, and a holder with a larger one has the field "mode" (rule L2).
--                       A ticket that the server could evict: the same with the prefix "~exclusive", and without a TTL. No copy may
--                       restore a ticket, because a client without COPIES adopts it by writing only this key.
--                       Any other value means that a non-dlock client holds the lock.
--   {a}<tab>fence       The last token, followed by "|" if a queue or withdrawn ids may exist.
--   {a}<tab>queue       A list of the waiters' ids.
--   {a}<tab>waiters     A hash that maps each waiter's id to its data as JSON.
--   {a}<tab>withdrawn   A sorted set of the ids whose late requests must be ignored, each with its end. The end of "step:ID" is the
--                       mark of the last step under the ticket ID.
--   {a}<tab>copy        "time|TTL|value" of the last write of the key "a", with that time in microseconds. The script restores a missing
--                       key from it. The copy counts only while the fence key's token has a leading zero. A client without COPIES
--                       drops that zero whenever it removes a holder, so no copy undoes its release or its `break`. Beside a ticket,
--                       this key is only "time|TTL", so that a sweep finds the ticket when it has expired.
--
-- The script runs under Lua 5.1 (Redis, Valkey) and 5.4 (Dragonfly). In 5.4, `math.max` and `math.min` don't take text, and the numbers in
-- JSON are floats, which `math.floor` turns into integers.
--
-- If the server refuses a notification, the reply is {'unsent', {channel, waiter, ...}, the usual reply}, and the client publishes it.
--
-- A later format must begin the value of the lock's key or of its fence key with "~v", its number and "|". This script then refuses the
-- lock. The script of format 2 without this check takes such a value for a non-dlock holder or a corrupt fence, and changes neither.
-- On an old server, a listing finds such a lock only if it has a fence key, or an expiry and a value of more than 44 bytes.

-- How long the server remembers a token after a release, and after its clock has passed the token, in milliseconds. Tokens keep
-- increasing if the clock is set back by less than this time.
local KEEP_TOKEN = '5000'
-- The most tokens that one lease gets. Each token moves the key one microsecond ahead of the clock (rule T2).
local MOST_TOKENS = 1024
-- How far such a range can be ahead of the clock, in whole milliseconds.
local USUAL_LEAD = 2
-- Lua can't represent all integers from 2^53 on.
local TOO_LARGE = 9007199254740992
-- The longest lifetime of a queue entry, in milliseconds. A waiter repeats its request after a third of the entry's lifetime (rule E5).
local LONGEST_QUEUE_TTL = 15000
local QUEUE_DURATION = '20000'
local LONGEST_QUEUE = 512
-- The longest TTL of a step under a ticket, in milliseconds.
local LONGEST_STEP = 30000

-- Lua finds local variables faster than global ones.
local try, find, match, sub, type = redis.pcall, string.find, string.match, string.sub, type

local keys, args = KEYS, ARGV
if #keys == 1 then
  local key = keys[1]
  local prefix = find(key, '}', 1, true) and key .. '\t\t' or '{' .. key .. '}\t'
  keys = {key, prefix .. 'fence', prefix .. 'queue', prefix .. 'waiters', prefix .. 'withdrawn', prefix .. 'copy'}
end

-- The server's time in microseconds, as text. Nil if the server refuses the command; `run` then reports that.
local now = try('TIME')
now = now[1] and now[1] .. sub('00000' .. now[2], -6)

-- The operation that was parsed last, and its parts. Most calls of a request have the same operation, so it is parsed only once.
local parsed, usual_ttl, usual_tail, usual_head

-- A faster version of `run` that acquires and releases an exclusive lock without waiters. In all other cases, it changes nothing and
-- returns nil.
local function run_usual(key, fence_key, copy_key, id, operation)
  if not now then return nil end
  if operation == 'remove|0' then
    local value = try('GET', key)
    local last = type(value) == 'string' and find(value, id, 1, true) == 1 and match(value, '^|%d+|(%d+)|', #id + 1)
    if not last or #last ~= #now then return nil end
    local fence = try('GET', fence_key)
    if COPIES and fence == '0' .. last then
      if type(try('DEL', key, copy_key)) ~= 'number' then return nil end
    elseif fence and (#fence ~= #last or fence > last) or try('DEL', key) ~= 1 then
      return nil
    end
    try('SET', fence_key, last, 'PX', last > now and math.ceil((last - now) / 1000) + KEEP_TOKEN or KEEP_TOKEN)
    return true
  end
  if operation ~= parsed then
    local _, bar, ttl = find(operation, '^acquire|(%d+)|exclusive|1|')
    parsed, usual_ttl = operation, ttl
    usual_tail = ttl and '|' .. now .. '|' .. now .. sub(operation, (find(operation, '|', bar + 1, true)))
    usual_head = COPIES and ttl and now .. '|' .. ttl .. '|'
  end
  local ttl = usual_ttl
  if not ttl then return nil end
  local fence = try('GET', fence_key)
  if fence and (#fence ~= #now or fence >= now) then return nil end
  if try('SET', key, id .. usual_tail, 'NX', 'GET', 'PX', ttl) then return nil end
  if COPIES then
    -- If the server refuses this command, `run` finds the lease, and writes its copy with others.
    return try('MSET', copy_key, usual_head .. id .. usual_tail, fence_key, '0' .. now).ok and now
  end
  -- If the TTL is shorter than KEEP_TOKEN, also store the token in the fence key. Compare the lengths of the two strings first, because
  -- converting text to a number is slow.
  if #ttl <= #KEEP_TOKEN and ttl - KEEP_TOKEN < 0 then try('SET', fence_key, now, 'PX', ttl + KEEP_TOKEN) end
  return now
end

-- Lua creates the functions below for each request, which would add a quarter to the cost of a single usual call.
local reply = run_usual(keys[1], keys[2], keys[6], args[1], args[2])
if reply and #args == 2 then return reply end

-- The channels and waiters whose notifications the server has refused. Nil if there are none.
local unsent

local function notify(channel, waiter)
  if type(try('PUBLISH', channel, waiter)) ~= 'table' then return end
  unsent = unsent or {}
  unsent[#unsent + 1] = channel
  unsent[#unsent + 1] = waiter
end

-- Adds the command's name to its error, because the server's text may not have it.
local function naming(command, refusal)
  return {err = refusal.err .. " (in the script's " .. command .. ')'}
end

local function call(command, ...)
  local reply = try(command, ...)
  if type(reply) == 'table' and reply.err then error(naming(command, reply)) end
  return reply
end

-- Returns the value of a key. If the key can't be read, returns the error as a table.
local function read(key)
  local value = try('GET', key)
  if type(value) == 'table' then return naming('GET', value) end
  local format = type(value) == 'string' and match(value, '^~v(%d+)|')
  return format and {err = 'DLOCKNEWER the lock has format ' .. format} or value
end

-- Writes a lock's key again after an eviction. Returns its value, or false if the copy has expired.
local function restore(key, copy_key, now)
  local since, duration, value = match(tostring(try('GET', copy_key)), '^(%d+)|(%d+)|(.*)$')
  local left = since and math.floor(since / 1000) + duration - now or 0
  if left <= 0 then return false end
  -- As the first write, `PEXPIRE` lets the script go on without free memory.
  call('PEXPIRE', key, left)
  call('SET', key, value, 'PX', left)
  return value
end

-- Runs one call. `copy_key` is false without COPIES.
local function run(key, fence_key, queue, waiters, withdrawn, copy_key, id, name, ttl, options)
  local max = math.max
  local time = call('TIME')
  local micros = time[1] * 1000000 + time[2]
  local now = math.floor(micros / 1000)

  local fence, value = name ~= 'keep' and read(fence_key), read(key)
  local had_copy = copy_key and type(fence) == 'string' and find(fence, '^0%d')
  if had_copy and not value then value = restore(key, copy_key, now) end
  -- The last token. It is 0 if the fence key is missing, and not a number if the fence key is corrupt or must not be used.
  local last = name ~= 'keep' and tonumber(match(tostring(fence or 0), '^(%d+)|?$'))
  -- The leases (keyed by id), the number of holders, and the lock mode.
  local leases, count, held_as = {}, 0, nil
  -- Whether the key is a ticket without a TTL.
  local is_lasting = false
  if type(value) == 'string' then
    local left = call('PTTL', key)
    local expiry = left < 0 and math.huge or now + left
    local holder, token, last_token, label = match(value, '^(%x+)|(%d+)|(%d+)|(.*)$')
    local mode, json = match(value, '^~([%w:]+)({.*})$')
    local is_json, decoded = false, nil
    if json then is_json, decoded = pcall(cjson.decode, json) end
    -- An application's data may have the same form. Without an expiry, only an id of full length makes it a lock.
    if holder and (left >= 0 or #holder == 32) then
      held_as = 'exclusive'
      leases[holder] = {expiry = expiry, token = token, last = last_token, label = label}
    elseif is_json then
      held_as = mode
      leases = decoded
      is_lasting = mode == 'exclusive'
    else
      held_as = 'unknown'
      -- The value may be an application's data, so no reply contains it. A caller that knows the value may still use it as the id.
      leases[name == 'remove' and id == value and id or 'other-' .. sub(redis.sha1hex(value), 1, 16)] = {expiry = expiry}
    end
  end
  for holder, lease in pairs(leases) do
    last = last and max(last, tonumber(lease.last) or 0)
    if lease.expiry > now then
      count = count + 1
    else
      leases[holder] = nil
    end
  end

  local function limit_of(mode)
    return mode == 'shared' and math.huge or tonumber(match(mode, '^permit:(%d+)$')) or 1
  end

  local function are_permits(mode, other)
    return find(mode, '^permit:') and find(other, '^permit:')
  end

  local function put_in_force(mode)
    for _, lease in pairs(leases) do
      local own = lease.mode or held_as
      lease.mode = own ~= mode and own or nil
    end
    held_as = mode
  end

  -- Raises the limit if its last holder has left.
  local function raise_limit()
    local smallest
    for _, lease in pairs(leases) do
      if not lease.mode then return end
      if not smallest or limit_of(lease.mode) < limit_of(smallest) then smallest = lease.mode end
    end
    if smallest then put_in_force(smallest) end
  end
  raise_limit()

  -- `is_changed` is true if the leases need to be saved. `fence_duration` is the minimum lifetime of the fence key.
  local is_changed, fence_duration = is_lasting and count == 0, 0

  local function to_text(token)
    if token >= TOO_LARGE then error({err = 'DLOCKCORRUPT the last token is too large'}) end
    return string.format('%.0f', token)
  end

  -- Sets a lease to expire after `ttl`, and returns its tokens.
  local function extend(lease, ttl)
    lease.expiry = now + ttl
    is_changed = true
    -- If necessary, make the fence key outlive the lease, so that tokens keep increasing.
    if last and last - micros > (ttl - KEEP_TOKEN) * 1000 then fence_duration = max(fence_duration, ttl + KEEP_TOKEN) end
    return lease.token .. '|' .. lease.last
  end

  local function grant(holder, ttl, mode, tokens, label)
    local token = max(micros, math.min(last, TOO_LARGE) + 1)
    -- While the last token is ahead of the clock, a lease gets only one token, so that the clock catches up.
    local last_token = last > micros and token or token + math.min(tonumber(tokens), MOST_TOKENS) - 1
    local lease = {token = to_text(token), last = to_text(last_token), label = label}
    if count == 0 or limit_of(mode) < limit_of(held_as) then put_in_force(mode) end
    lease.mode = mode ~= held_as and mode or nil
    leases[holder] = lease
    last = last_token
    count = count + 1
    return extend(leases[holder], ttl)
  end

  local function admits(mode)
    if count == 0 then return true end
    return (held_as == mode or are_permits(held_as, mode)) and count < math.min(limit_of(mode), limit_of(held_as))
  end

  local function read_waiter(waiter)
    local json = call('HGET', waiters, waiter)
    if not json then return nil end
    local is_json, decoded = pcall(cjson.decode, json)
    if not is_json then error({err = 'DLOCKCORRUPT an entry of the queue is not JSON'}) end
    return decoded
  end

  -- Grants the lock to waiters from the front of the queue. Returns the first waiter that remains in the queue.
  local function hand_over()
    while true do
      local first = call('LINDEX', queue, 0)
      if not first then return nil end
      local waiter = read_waiter(first)
      local is_waiting = waiter and waiter.expiry > now
      if is_waiting and not admits(waiter.mode) then return waiter end
      call('LPOP', queue)
      call('HDEL', waiters, first)
      if is_waiting then
        -- The waiter may have crashed, so its first lease is short. The waiter's next request extends the lease to the full TTL.
        grant(first, math.min(waiter.expiry - now, waiter.ttl), waiter.mode, waiter.tokens, waiter.label)
        notify(waiter.channel, first)
      end
    end
  end

  -- Returns the nearest waiter in front of the caller whose entry has not expired.
  local function waiter_in_front()
    for index = (call('LPOS', queue, id) or 0) - 1, 0, -1 do
      local waiter = read_waiter(call('LINDEX', queue, index))
      if waiter and waiter.expiry > now then return waiter end
    end
  end

  -- Returns the last token and the holders. Each holder has a mode, an id, a remaining time, a token and a label.
  local function describe()
    local list = {}
    for holder, lease in pairs(leases) do
      local left = lease.expiry < math.huge and math.floor(lease.expiry - now)
      local at = #list
      list[at + 1], list[at + 2], list[at + 3] = lease.mode or held_as, holder, left
      list[at + 4], list[at + 5] = lease.token or false, lease.label or false
    end
    return to_text(last), list
  end

  local function ignore(holder, duration)
    if duration == 0 then return end
    -- Begin with a deletion. When Redis is out of memory, it rejects any script whose first write could use more memory.
    call('ZREMRANGEBYSCORE', withdrawn, 0, now)
    call('ZADD', withdrawn, now + duration, holder)
    fence_duration = max(duration, call('PTTL', withdrawn))
    call('PEXPIRE', withdrawn, fence_duration)
  end

  -- The longer of the call's TTL and the time that a lease has left.
  local function at_least(lease)
    return lease.expiry < math.huge and max(ttl, math.floor(lease.expiry - now)) or ttl
  end

  local function change()
    if name == 'sweep' then return false end
    if name == 'renew' or name == 'keep' then
      if not leases[id] then return false end
      local may_shorten = options ~= 'step'
      if name == 'renew' and options ~= '' then
        may_shorten = may_shorten and not call('ZSCORE', withdrawn, options)
        ignore(options == 'step' and 'step:' .. id or options, LONGEST_STEP)
      end
      return extend(leases[id], may_shorten and ttl or at_least(leases[id]))
    end

    if name == 'remove' then
      ignore(id, ttl)
      if type(value) == 'table' then error(value) end
      local is_removed = leases[id] ~= nil
      if is_removed then
        leases[id] = nil
        count = count - 1
        is_changed = true
        raise_limit()
      else
        call('LREM', queue, 1, id)
        is_removed = call('HDEL', waiters, id) == 1
      end
      if is_removed then fence_duration = max(fence_duration, tonumber(KEEP_TOKEN)) end
      -- The removal must succeed even if the queue is corrupt. The next request for the lock gets the error.
      if last then pcall(hand_over) end
      return is_removed
    end

    if name ~= 'inspect' and call('ZSCORE', withdrawn, id) then return {'gone'} end
    if type(value) == 'table' then error(value) end
    if type(fence) == 'table' then error(fence) end
    if not last then error({err = 'DLOCKCORRUPT the fence is not a token'}) end

    if name == 'inspect' then
      local list = {}
      for _, waiter in ipairs(call('LRANGE', queue, 0, -1)) do
        local entry = read_waiter(waiter)
        if entry and entry.expiry > now then
          local at = #list
          list[at + 1], list[at + 2], list[at + 3], list[at + 4] = waiter, entry.mode, math.floor(entry.since), entry.label
        end
      end
      return {list, describe()}
    end

    if name == 'transfer' then
      local duration, from, mark, label = match(options, '^(%d+)|([^|]*)|(%d+)|(.*)$')
      -- This may be a late copy of the request that has made a ticket, whose time has been raised since.
      if leases[id] then return extend(leases[id], at_least(leases[id])) end
      if held_as ~= 'exclusive' or not leases[from] then return {'gone'} end
      local step = math.floor(tonumber(call('ZSCORE', withdrawn, 'step:' .. from) or 0))
      if step > now and step ~= tonumber(mark) then return {'step', step} end
      ignore(from, tonumber(duration))
      leases[from], count = nil, 0
      return grant(id, ttl, 'exclusive', 1, label)
    end

    local mode, tokens, channel, label = match(options, '^([^|]+)|(%d+)|([^|]*)|(.*)$')
    local first = not leases[id] and hand_over()
    if leases[id] then return extend(leases[id], ttl) end
    local waiter = read_waiter(id)
    if not waiter then
      if name == 'stay' then return {'gone'} end
      -- Permits can't be mixed with other modes.
      local other = count > 0 and held_as or first and first.mode or mode
      local is_mixed = match(other .. mode, 'permit') and not are_permits(other, mode)
      if is_mixed and other ~= 'unknown' then return {'disagrees', other} end
    end
    if not first and admits(mode) then return grant(id, ttl, mode, tokens, label) end
    if channel == '' or not waiter and call('LLEN', queue) >= LONGEST_QUEUE then return {'held', describe()} end

    local since = waiter and waiter.since or now
    local expiry = now + math.min(ttl, LONGEST_QUEUE_TTL)
    local entry = {expiry = expiry, mode = mode, ttl = ttl, tokens = tokens, since = since, channel = channel, label = label}
    if call('HSET', waiters, id, cjson.encode(entry)) == 1 then
      local length = try('RPUSH', queue, id)
      if type(length) == 'table' then
        call('HDEL', waiters, id)
        error(length)
      end
    end
    call('PEXPIRE', queue, QUEUE_DURATION)
    call('PEXPIRE', waiters, QUEUE_DURATION)
    fence_duration = max(fence_duration, tonumber(QUEUE_DURATION))
    -- If the first waiter or the waiter in front has crashed, this waiter may get the lock once that entry expires.
    local in_front = waiter_in_front()
    local pause = first and in_front and math.floor(math.min(first.expiry, in_front.expiry) - now) or false
    return {'waiting', pause, describe()}
  end
  local is_done, reply = pcall(change)

  local has_copy = copy_key and last and last < TOO_LARGE and count > 0 and held_as ~= 'unknown' and (is_changed or had_copy or is_lasting)

  if is_changed and count == 0 then
    call('DEL', key)
  elseif is_changed then
    local duration = 0
    for _, lease in pairs(leases) do duration = max(duration, lease.expiry - now) end
    -- Begin with `PEXPIRE`. When Redis is out of memory, it rejects any script whose first write could use more memory.
    if value then call('PEXPIRE', key, duration) end
    local text = '~' .. held_as .. cjson.encode(leases)
    local copy = has_copy and string.format('%.0f|%.0f', micros, duration)
    local holder, lease = next(leases)
    if held_as == 'exclusive' and (has_copy or is_lasting) and find(lease.label, '^%[ticket%] ') then
      call('SET', key, text)
    else
      if held_as == 'exclusive' then text = table.concat({holder, lease.token, lease.last, lease.label}, '|') end
      call('SET', key, text, 'PX', duration)
      copy = copy and copy .. '|' .. text
    end
    if copy then call('SET', copy_key, copy) end
  end
  if has_copy then
    if is_changed or fence_duration > 0 then
      call('SET', fence_key, '0' .. to_text(last) .. (call('EXISTS', queue, withdrawn) > 0 and '|' or ''))
    end
    if not is_done then error(reply, 0) end
    return reply
  end
  -- A client without COPIES may have left a copy that no longer counts.
  if name == 'sweep' and copy_key then
    reply = call('DEL', copy_key) == 1
  elseif had_copy then
    call('DEL', copy_key)
  end
  if had_copy then fence_duration = max(fence_duration, tonumber(KEEP_TOKEN), call('PTTL', queue), call('PTTL', withdrawn)) end
  -- Without the fence key, the next token comes from the clock. So the key must stay until the clock has passed the last token (rule F1).
  local ahead = last and math.ceil((math.min(last, TOO_LARGE) - micros) / 1000) or 0
  if ahead > 0 and (fence_duration > 0 or ahead > USUAL_LEAD and name ~= 'inspect') then
    fence_duration = max(fence_duration, ahead + KEEP_TOKEN)
  end
  if last and fence_duration > 0 then
    fence_duration = max(fence_duration, call('PTTL', fence_key))
    -- `PEXPIRE` keeps the text of a token that is too large. As the first write, it also lets the script go on without free memory.
    if fence then call('PEXPIRE', fence_key, fence_duration) end
    if last < TOO_LARGE then
      local mark = call('EXISTS', queue, withdrawn) > 0 and '|' or ''
      call('SET', fence_key, to_text(last) .. mark, 'PX', fence_duration)
    end
  end
  if not is_done then error(reply, 0) end
  return reply
end

local function run_other(at, id, operation)
  local key, fence_key, queue, waiters, withdrawn = keys[at], keys[at + 1], keys[at + 2], keys[at + 3], keys[at + 4]
  local name, ttl, options = match(operation, '^(%a+)|(%d+)|?(.*)$')
  local copy_key = COPIES and keys[at + 5]
  local is_done, result = pcall(run, key, fence_key, queue, waiters, withdrawn, copy_key, id, name, tonumber(ttl), options)
  if is_done then return result end
  -- Redis errors begin with a code, such as WRONGTYPE. Lua errors have no such code, so add one.
  local text = type(result) == 'table' and result.err or result
  return {err = match(text, '^%u+ ') and text or 'ERR ' .. text}
end

local replies, keys_per_call = {}, COPIES and 6 or 5
for i = 1, #args / 2 do
  local at, id, operation = keys_per_call * (i - 1) + 1, args[2 * i - 1], args[2 * i]
  if i > 1 then reply = run_usual(keys[at], keys[at + 1], keys[at + 5], id, operation) end
  replies[i] = reply or run_other(at, id, operation)
end
-- For a single call, return the reply itself, because this is faster than returning a table.
if #replies == 1 then replies = replies[1] end
if unsent then return {'unsent', unsent, replies} end
return replies
