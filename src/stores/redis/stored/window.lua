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

local op, permits = ARGV[1], struct.unpack('>d', ARGV[3])
local limit, local_count = struct.unpack('>dd', ARGV[2])

local value = redis.call('GET', KEYS[1])
local stored, carried = string.match(value or '0', '^(%d+) ?(%d*)$')
if not stored then
    return redis.error_reply('ERR the stored value is not a count')
end
carried = tonumber(carried) or 0

-- All nodes pass the same local count with each call, so only its growth is added.
local growth = math.max(local_count - carried, 0)
local before = math.min(stored + growth, MAX_COUNT)
local after = before
if op == 'refund' then
    after = math.max(before - permits, 0)
elseif op == 'charge' or (op == 'decide' and before + permits <= limit) then
    after = math.min(before + permits, MAX_COUNT)
end
if after ~= before or growth > 0 then
    carried = carried + growth
    redis.call('SET', KEYS[1], string.format(carried > 0 and '%.0f %.0f' or '%.0f', after, carried), 'PX', ARGV[4])
end
return value and before or -1 - before
