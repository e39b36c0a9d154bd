-- Function libraries: `redis.register_function`, and the call of a registered function.
--
-- A library's top-level code runs before each call, so that no call leaves state for the next one.
-- As in Redis, that code sees only a small part of `redis`, and no other global.
--
-- `scope` is the metatable of the scripts' environment. `sealed` makes a table read-only, and a
-- missing field of it an error. The chunk returns the function that runs a library.
local redis, globals, scope, sealed = ...
local error, next, rawget, select, type = error, next, rawget, select, type
local find, lower = string.find, string.lower

local FLAGS = { "no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys" }
local IS_FLAG = {}
for _, flag in ipairs(FLAGS) do IS_FLAG[flag] = true end
local FIELD_TYPES = { function_name = "string", callback = "function", description = "string", flags = "table" }

-- The functions of the library that is loading, by lowercase name. Otherwise nil.
local registered

local function fail(text) error(text, 0) end

local function named_arguments(arguments)
  if type(arguments) ~= "table" then
    fail("calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).")
  end
  local entry = {}
  for key, value in next, arguments do
    if type(key) ~= "string" then fail("named argument key given to redis.register_function is not a string") end
    key = lower(key)
    local expected = FIELD_TYPES[key] or fail("unknown argument given to redis.register_function")
    if type(value) ~= expected then
      if key == "flags" then fail("flags argument to redis.register_function must be a table representing function flags") end
      fail(key .. " argument given to redis.register_function must be a " .. expected)
    end
    entry[key] = value
  end
  if not entry.function_name then fail("redis.register_function must get a function name argument") end
  if not entry.callback then fail("redis.register_function must get a callback argument") end
  local given, flags = entry.flags or {}, {}
  for index = 1, #given do
    local flag = rawget(given, index)
    if type(flag) ~= "string" or not IS_FLAG[lower(flag)] then fail("unknown flag given") end
    flags[lower(flag)] = true
  end
  entry.flags = flags
  return entry
end

local function register_function(...)
  if not registered then fail("redis.register_function can only be called on FUNCTION LOAD command") end
  local count, first, second = select("#", ...), ...
  if count < 1 or count > 2 then fail("wrong number of arguments to redis.register_function") end
  if count == 2 and type(first) ~= "string" then fail("first argument to redis.register_function must be a string") end
  if count == 2 and type(second) ~= "function" then fail("second argument to redis.register_function must be a function") end
  local entry = count == 1 and named_arguments(first) or { function_name = first, callback = second, flags = {} }
  if not find(entry.function_name, "^[%w_]+$") then
    fail("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
  end
  local name = lower(entry.function_name)
  if registered[name] then fail("Function already exists in the library") end
  registered[name] = entry
end

local api = { register_function = register_function }
for name, value in pairs(redis) do
  if name == "log" or name:sub(1, 4) == "LOG_" or name:sub(1, 6) == "REDIS_" then api[name] = value end
end
api = sealed(api)
local load_globals = setmetatable({ redis = api, server = api }, getmetatable(globals))

-- Returns each function's name, its description or false, and its flags.
local function describe(functions)
  local all = {}
  for _, entry in next, functions do
    local fields = { entry.function_name, entry.description or false }
    for index = 1, #FLAGS do
      if entry.flags[FLAGS[index]] then fields[#fields + 1] = FLAGS[index] end
    end
    all[#all + 1] = fields
  end
  return all
end

return function(library, name)
  local functions, keys, arguments = {}, globals.KEYS, globals.ARGV
  registered, scope.__index = functions, load_globals
  library()
  registered, scope.__index = nil, globals
  if name == "" then return describe(functions) end
  globals.KEYS, globals.ARGV = nil, nil
  local entry = functions[lower(name)] or fail("Function not found")
  return entry.callback(keys, arguments)
end
