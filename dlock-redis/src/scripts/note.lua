-- Sets the key to ARGV[2] if its value is ARGV[1]. An empty ARGV[1] expects that the key is missing. Returns nil if the value differs.
local value = redis.pcall('GET', KEYS[1])
if type(value) == 'table' then return value end
if value ~= (ARGV[1] ~= '' and ARGV[1]) then return false end
return redis.pcall('SET', KEYS[1], ARGV[2])
