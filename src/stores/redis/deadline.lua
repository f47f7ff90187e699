-- Runs the script that replaces the marked line, unless its caller has stopped waiting.
--
-- The last argument has two big-endian doubles: the time of sending and the deadline, in microseconds of this server's
-- clock. It is empty if the client may not call TIME. The inner script does not see this argument, and may use `time`.
--
-- Between these two times, returns only the inner script's answer, because a list would cost a tenth more.
-- Otherwise, returns `{ { time }, answer }`. The time is 0 if TIME fails, and the answer is missing after the deadline.

local times = ARGV[#ARGV]
ARGV[#ARGV] = nil

local time, unexpected_time
if times ~= '' then
    time = redis.pcall('TIME')
    time = time[1] and time
    local now = time and time[1] * 1000000 + time[2] or 0
    local sent_at, deadline = struct.unpack('>dd', times)
    if now > deadline then
        return { { now } }
    end
    unexpected_time = now < sent_at and now
end

local function run()
    -- INNER SCRIPT
end

local answer = run()
if unexpected_time and not (type(answer) == 'table' and answer.err) then
    return { { unexpected_time }, answer }
end
return answer
