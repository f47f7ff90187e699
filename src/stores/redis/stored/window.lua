-- The count of one window. The client names the window in the key, so this script needs no calendar and no clock.
--
-- KEYS[1]  the count, as a decimal number. If a call has passed a local count, a space and the highest one follow
-- ARGV[1]  decide, peek, charge or refund
-- ARGV[2]  two doubles: the highest count that a request may reach, and the local count, which is what the nodes have
--          counted without this server
-- ARGV[3]  begins with a double: the permits of this call
-- ARGV[4]  the milliseconds until the key expires
--
-- Returns the count before the operation. If the key was missing, returns -1 minus that count.

-- The debt limit of a window in a scope.
local MAX_COUNT = 2 * (2 ^ 32 - 1)
-- Setting the expiry is costly, so only the first writes of a key renew it, and one write in each period afterwards. The
-- period is a prime, so that nodes which take turns do not leave all renewals to one node.
local FIRST_WRITES, RENEWAL_PERIOD = 4, 61

local call, read, key, args = redis.call, struct.unpack, KEYS[1], ARGV
local op, permits = args[1], read('>d', args[3])
local limit, local_count = read('>dd', args[2])

local value = call('GET', key)
local before, carried = tonumber(value or 0), 0
-- The usual value is a single number, which needs no pattern.
if not before or before < 0 or before % 1 ~= 0 then
    before, carried = string.match(value, '^(%d+) (%d+)$')
    if not before then
        return redis.error_reply('ERR the stored value is not a count')
    end
    before, carried = tonumber(before), tonumber(carried)
end

-- All nodes pass the same local count with each call, so only its growth is added.
local has_grown = local_count > carried
if has_grown then
    before, carried = before + local_count - carried, local_count
end
if before > MAX_COUNT then
    before = MAX_COUNT
end
local after = before
if op == 'decide' and before + permits <= limit then
    after = before + permits
elseif op == 'charge' then
    after = math.min(before + permits, MAX_COUNT)
elseif op == 'refund' then
    after = math.max(before - permits, 0)
end

if after ~= before or has_grown then
    -- '%d' is faster, but has only 32 bits on some servers.
    local text = string.format(carried > 0 and '%.0f %.0f' or after < 2 ^ 31 and '%d' or '%.0f', after, carried)
    -- KEEPTTL came with Redis 6, as did `setresp`.
    local keeps_expiry = value and redis.setresp
    -- The number of earlier writes, if all had this cost.
    local writes = before / permits
    if keeps_expiry and (has_grown or writes < FIRST_WRITES or writes % RENEWAL_PERIOD < 1) then
        -- A node whose clock is ahead must not shorten the expiry, because the next renewal may come too late.
        keeps_expiry = (tonumber(redis.pcall('PTTL', key)) or -1) >= tonumber(args[4])
    end
    if keeps_expiry then
        call('SET', key, text, 'KEEPTTL')
    else
        call('SET', key, text, 'PX', args[4])
    end
end
return value and before or -1 - before
