-- Runs the script that replaces the marked line, unless its caller has stopped waiting.
--
-- The last argument is the deadline: a big-endian double, in microseconds of this server's clock. It is empty if the
-- client may not call TIME. The inner script does not see this argument, and may use `time`.
--
-- Returns the server's time in microseconds, or 0 without TIME. If the inner script has run, its answer follows.

local deadline = table.remove(ARGV)
local time = deadline ~= '' and redis.pcall('TIME')
time = time and time[1] and time
local ran_at = time and time[1] * 1000000 + time[2] or 0
if time and ran_at > struct.unpack('>d', deadline) then
    return { ran_at }
end

local function run()
    -- INNER SCRIPT
end

local answer = run()
if type(answer) == 'table' and answer.err then
    return answer
end
return { ran_at, answer }
