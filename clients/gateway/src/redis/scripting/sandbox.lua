-- Defines the globals of a script. See sandbox.rs.
--
-- The time limit is checked between Lua instructions and in the functions written in Rust. A C
-- function is therefore exposed directly only if its time is proportional to the memory in use.

local host, redis, KEYS, ARGV = ...
local check, caught = host.check, host.caught
local error, next, pcall, rawget, rawset, select = error, next, pcall, rawget, rawset, select
local setmetatable, tonumber, type, unpack = setmetatable, tonumber, type, unpack
local create, resume = coroutine.create, coroutine.resume
local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort

-- More elements than fit in the memory limit. A table with holes can report a greater length.
local LENGTH_MAX = 2 ^ 22
local READ_ONLY = "Attempt to modify a readonly table"

local function expect(value, expected, position, name)
  if type(value) ~= expected then
    local text = "bad argument #%d to '%s' (%s expected, got %s)"
    error(text:format(position, name, expected, type(value)), 3)
  end
end

-- Read-only views of tables.

local contents = {}

local function refuse_write() error(READ_ONLY, 2) end

local function protect(content)
  local metatable = { __index = content, __newindex = refuse_write, __metatable = false }
  local view = setmetatable({}, metatable)
  contents[view] = content
  return view
end

local globals = {
  _VERSION = _VERSION, assert = assert, error = error, gcinfo = gcinfo,
  getmetatable = getmetatable, ipairs = ipairs, next = next, rawequal = rawequal, select = select,
  setmetatable = setmetatable, tonumber = tonumber, tostring = tostring, type = type,
  KEYS = KEYS, ARGV = ARGV,
}
local environment = protect(globals)
globals._G = environment

function globals.rawset(target, key, value)
  if contents[target] then error(READ_ONLY, 0) end
  return rawset(target, key, value)
end

function globals.rawget(target, key) return rawget(contents[target] or target, key) end

function globals.pairs(target)
  expect(target, "table", 1, "pairs")
  return next, contents[target] or target, nil
end

-- Catching errors. `caught` raises the error again if the run has been aborted.

local function finish(ok, ...)
  if ok then return true, ... end
  return false, caught((...))
end

-- As in Redis, pcall reduces an error reply to its text.
local function finish_pcall(ok, ...)
  if ok then return true, ... end
  local value = caught((...))
  local text = type(value) == "table" and rawget(value, "err")
  return false, type(text) == "string" and text or value
end

function globals.pcall(...) return finish_pcall(pcall(...)) end

-- The handler runs after the stack has been unwound, because Lua calls a real message handler
-- without hooks if a hook raised the error.
local function finish_xpcall(handler, ok, ...)
  if ok then return true, ... end
  local _, value = finish(pcall(handler, caught((...))))
  return false, value
end

function globals.xpcall(body, handler) return finish_xpcall(handler, pcall(body)) end

-- Each coroutine counts its own instructions, so short ones would never reach a check.
function coroutine.create(body)
  check()
  return create(body)
end

function coroutine.resume(...) return finish(resume(...)) end

local function finish_wrapped(ok, ...)
  if ok then return ... end
  error(caught((...)), 0)
end

function coroutine.wrap(body)
  check()
  local thread = create(body)
  return function(...) return finish_wrapped(resume(thread, ...)) end
end

-- The base library.

function globals.unpack(list, first, last)
  expect(list, "table", 1, "unpack")
  first, last = tonumber(first or 1), tonumber(last or #list)
  expect(first, "number", 2, "unpack")
  expect(last, "number", 3, "unpack")
  if first > last then return end
  if not (first > -2 ^ 31 and last < 2 ^ 31 - 1 and last - first < LENGTH_MAX) then
    error("too many results to unpack", 2)
  end
  return unpack(list, first, last)
end

local collectgarbage = collectgarbage

function globals.collectgarbage(option)
  check()
  if option == nil or option == "collect" or option == "count" then
    return collectgarbage(option)
  end
  return 0
end

function globals.loadstring(code, name) return host.compile(code, name or code, environment) end

function globals.load(read, name)
  local pieces, piece = {}, read()
  while piece and piece ~= "" do
    pieces[#pieces + 1], piece = piece, read()
  end
  return host.compile(concat(pieces), name or "=(load)", environment)
end

-- The table library.

local function check_shift(list, position, name)
  expect(list, "table", 1, name)
  position = tonumber(position) or 1
  if not (#list <= LENGTH_MAX and position >= -LENGTH_MAX and position < 2 ^ 31) then
    error("bad argument #2 to '" .. name .. "' (position out of bounds)", 3)
  end
end

function table.insert(list, ...)
  if select("#", ...) ~= 1 then check_shift(list, (...), "insert") end
  return insert(list, ...)
end

function table.remove(list, position)
  if position ~= nil then check_shift(list, position, "remove") end
  return remove(list, position)
end

local function ascending(left, right) return left < right end

function table.sort(list, precedes)
  if precedes == nil then return sort(list, ascending) end
  expect(precedes, "function", 2, "sort")
  return sort(list, function(left, right) return (precedes(left, right)) end)
end

function table.foreach(list, visit)
  for key, value in next, list do
    local result = visit(key, value)
    if result ~= nil then return result end
  end
end

function table.foreachi(list, visit)
  for index = 1, #list do
    local result = visit(index, rawget(list, index))
    if result ~= nil then return result end
  end
end

-- The string library. strings.rs has replaced find, match, gsub and rep.

function string.gmatch(subject, pattern)
  if type(subject) ~= "number" then expect(subject, "string", 1, "gmatch") end
  if type(pattern) ~= "number" then expect(pattern, "string", 2, "gmatch") end
  local offset = 0
  local function advance(next_offset, ...)
    offset = next_offset or offset
    return ...
  end
  return function() return advance(host.match_from(subject, pattern, offset)) end
end

string.gfind, string.dump = string.gmatch, nil

-- The parts of the redis library that have no effect here.

redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_ALL = 0, 1, 3
redis.REPL_REPLICA, redis.REPL_SLAVE = 2, 2
redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = "7.2.0", 0x070200

function redis.replicate_commands() return true end
function redis.breakpoint() return false end
function redis.debug() end

globals.redis, globals.coroutine = protect(redis), protect(coroutine)
globals.math, globals.string, globals.table = protect(math), protect(string), protect(table)

local tostring, xpcall = tostring, xpcall

setmetatable(globals, {
  __metatable = false,
  __index = function(_, name)
    local library = host.open(name)
    if not library then
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end
    rawset(globals, name, protect(library))
    return globals[name]
  end,
})

return environment, function(script)
  local ok, value = xpcall(script, host.locate)
  return ok, value
end
