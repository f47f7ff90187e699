-- Runs the script that replaces the first marked line, unless the caller has stopped waiting. The second marked line
-- stands for what the script still does then.
--
-- The last argument has two big-endian doubles: the time of sending and the deadline, in microseconds of this server's
-- clock. It is empty if the client may not call TIME. The inner script does not see this argument, and may use `time`.
--
-- Between these two times, returns only the inner script's answer, because a list would cost a tenth more.
-- Otherwise, returns `{ 'time', time, answer... }`. The time is 0 if TIME fails, and the answer is missing after the
-- deadline. The list is flat, because twemproxy 0.4 passes what follows a nested list to its next client.

local args = ARGV
local times = args[#args]
args[#args] = nil

local time, now, is_early, has_expired
if times ~= '' then
    time = redis.pcall('TIME')
    time = time[1] and time
    now = time and time[1] * 1000000 + time[2] or 0
    local sent_at, deadline = struct.unpack('>dd', times)
    is_early, has_expired = now < sent_at, now > deadline
end

-- `time` is an argument, because capturing it would allocate.
local function run(time)
    -- INNER SCRIPT
end

if has_expired then
    -- AFTER THE DEADLINE
    return { 'time', now }
end
local answer = run(time)
if not is_early then
    return answer
elseif type(answer) ~= 'table' then
    return { 'time', now, answer }
end
return answer.err and answer or { 'time', now, unpack(answer) }
