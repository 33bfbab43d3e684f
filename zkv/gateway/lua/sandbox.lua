-- Builds what scripts can see, and returns the function that answers the messages of the gateway.
--
-- Scripts of all users share this state, so everything that they can reach is immutable, or is reset after each run.
-- The functions of `host` are Python objects. Neither they nor their exceptions may ever reach a script.

local host, sources = ...
local error, next, pcall, rawget, select, type, unpack = error, next, pcall, rawget, select, type, unpack
local find, format, gsub, sub = string.find, string.format, string.gsub, string.sub

local CHUNK_NAME = "@user_script"
local READ_ONLY = "Attempt to modify a readonly table"
local NO_MEMORY = "not enough memory"
local STACK_SLOTS = 8000 -- of a C function in Lua 5.1
local LEFTOVER_KIB = 8 * 1024 -- Lua 5.1 does not collect garbage when it meets the limit of memory
local UNSENT_CALLS, UNSENT_BYTES = 64, 64 * 1024

local scripts = {} -- hash -> {chunk, tail_line, ignoring_lines}
local running, protocol -- the script, and the version of RESP that it has chosen
local ignoring_lines -- in a quick run (quick_runs.py), the lines on which redis.call need not wait for its reply
local unsent, unsent_bytes = {}, 0 -- such calls, which travel with the next message

-- Errors

local function current_line()
  for level = 2, math.huge do
    local frame = debug.getinfo(level, "Sl")
    if not frame then return running.tail_line end
    if frame.source == CHUNK_NAME then return frame.currentline end
  end
end

-- A tail call removes the frame of the script. Its line is still known if there is only one candidate.
local function tail_line_of(source)
  local found, number = nil, 0
  for line in string.gmatch(source, "([^\n]*)\n?") do
    number = number + 1
    if find(line, "return[^(]") and find(line, "(", 1, true) then
      if found then return "?" end
      found = number
    end
  end
  return found or "?"
end

local function fail(message, ...)
  error("user_script:" .. current_line() .. ": " .. format(message, ...), 0)
end

local function is_out_of_memory(problem)
  return type(problem) == "string" and sub(problem, -#NO_MEMORY) == NO_MEMORY
end

-- Passes on the results of a protected call, unless it has met the limit of memory, which no script may survive.
local function within_limit(ok, ...)
  if not ok and is_out_of_memory((...)) then os.exit(host.out_of_memory) end
  return ok, ...
end

local function call_host(name, argument)
  local ok, result = within_limit(pcall(host[name], argument))
  if not ok then os.exit(1) end
  return result
end

-- Libraries

local support = {fail = fail}

function support.number(value, position, name)
  return tonumber(value) or fail("bad argument #%d to '%s' (number expected, got %s)", position, name, type(value))
end

function support.text(value, position, name)
  if type(value) == "string" or type(value) == "number" then return value .. "" end
  fail("bad argument #%d to '%s' (string expected, got %s)", position, name, type(value))
end

local function load_library(name)
  return assert(loadstring(sources[name], "=" .. name))(support)
end

local bit = load_library("bit")
local cjson, reset_cjson = load_library("cjson")
local struct, binary = load_library("struct")
support.binary = binary
local cmsgpack, encode, decode = load_library("cmsgpack")
local ignoring_lines_of = load_library("bytecode")

-- Encodes a message together with the calls that a quick run has not sent yet.
local function encode_with_unsent(message)
  if #unsent > 0 then message = {"after", unsent, message} end
  unsent, unsent_bytes = {}, 0
  return encode(message)
end

local function ask_gateway(message)
  return (decode(call_host("exchange", encode_with_unsent(message)), 1))
end

local function send_later(message)
  message[1] = "ignored call"
  for index = 3, #message do unsent_bytes = unsent_bytes + 1 + #message[index] end
  if #unsent >= UNSENT_CALLS or unsent_bytes > UNSENT_BYTES then return ask_gateway(message) end
  unsent[#unsent + 1] = message
end

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x070000,
}

local function refuse(message)
  error({err = "ERR " .. message})
end

local function call(send, ...)
  local count, message = select("#", ...), {"call", protocol, ...}
  if count == 0 then return {err = "ERR Please specify at least one argument for this redis lib call"} end
  for index = 3, count + 2 do
    local kind = type(message[index])
    if kind == "number" then
      message[index] = format("%.17g", message[index])
    elseif kind ~= "string" then
      return {err = "ERR Lua redis lib command arguments must be strings or integers"}
    end
  end
  return send(message)
end

function redis.pcall(...) return call(ask_gateway, ...) end

function redis.call(...)
  local caller = ignoring_lines and debug.getinfo(2, "Sl")
  local is_ignored = caller and caller.source == CHUNK_NAME and ignoring_lines[caller.currentline]
  local reply = call(is_ignored and send_later or ask_gateway, ...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

function redis.error_reply(...)
  if select("#", ...) ~= 1 or type((...)) ~= "string" then return {err = "ERR wrong number or type of arguments"} end
  local text = gsub(gsub(..., "^%-", ""), "[\r\n]+$", "")
  return {err = find(text, " ", 1, true) and text or "ERR " .. text}
end

function redis.status_reply(...)
  if select("#", ...) ~= 1 or type((...)) ~= "string" then return {err = "ERR wrong number or type of arguments"} end
  return {ok = (...)}
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then refuse("wrong number of arguments") end
  local kind = type((...))
  return call_host("sha1hex", (kind == "string" or kind == "number") and (...) .. "" or "")
end

function redis.log(level, ...)
  local count, parts, words = select("#", ...), {...}, {}
  if count == 0 then refuse("redis.log() requires two arguments or more.") end
  level = tonumber(level) or refuse("First argument must be a number (log level).")
  if not (level >= redis.LOG_DEBUG and level <= redis.LOG_WARNING) then refuse("Invalid debug level.") end
  for index = 1, count do
    if type(parts[index]) == "string" or type(parts[index]) == "number" then words[#words + 1] = parts[index] end
  end
  ask_gateway({"log", math.floor(level), table.concat(words, " ")})
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then refuse("redis.setresp() requires one argument.") end
  local version = tonumber((...))
  if version ~= 2 and version ~= 3 then refuse("RESP version must be 2 or 3.") end
  protocol = version
end

function redis.replicate_commands()
  return true
end

function redis.set_repl(mode)
  if mode ~= redis.REPL_ALL then refuse("the zkv gateway replicates every write, so it offers only redis.REPL_ALL") end
end

-- The globals of scripts

local contents = {} -- an empty table that scripts see -> the table that it shows

local function read_only(content)
  local view = setmetatable({}, {__index = content, __newindex = function() fail(READ_ONLY) end, __metatable = false})
  contents[view] = content
  return view
end

local globals = setmetatable({}, {
  __index = function(_, name) fail("Script attempted to access nonexistent global variable '%s'", tostring(name)) end,
})
local environment = read_only(globals)
globals._G = environment

for name in string.gmatch([[_VERSION assert collectgarbage error gcinfo getmetatable ipairs next pairs rawequal select
    setmetatable tonumber tostring type]], "%S+") do
  globals[name] = _G[name]
end

string.dump = nil
local resume = coroutine.resume
function coroutine.resume(...) return within_limit(resume(...)) end

for name, library in next, {
  bit = bit, cjson = cjson, cmsgpack = cmsgpack, coroutine = coroutine, math = math, redis = redis, string = string,
  struct = struct, table = table,
} do
  globals[name] = read_only(library)
end
getmetatable("").__metatable = read_only({__index = globals.string})

local function with_plain_error(ok, ...)
  if ok then return ok, ... end
  local problem = ...
  local text = type(problem) == "table" and rawget(problem, "err")
  return within_limit(ok, type(text) == "string" and text or problem)
end

function globals.pcall(...) return with_plain_error(pcall(...)) end

function globals.xpcall(body, handler)
  return within_limit(xpcall(body, function(problem)
    within_limit(false, problem) -- coroutine.wrap passes it on as an ordinary error
    return handler(problem)
  end))
end

function globals.rawget(target, key) return rawget(contents[target] or target, key) end

function globals.rawset(target, key, value)
  if contents[target] then fail(READ_ONLY) end
  return rawset(target, key, value)
end

-- The original overflows an integer if the range is huge.
function globals.unpack(list, first, last)
  if type(list) ~= "table" then fail("bad argument #1 to 'unpack' (table expected, got %s)", type(list)) end
  first, last = support.number(first or 1, 2, "unpack"), support.number(last or #list, 3, "unpack")
  if first > last then return end
  local is_whole = first == 1 and last == #list
  local slots = last - first + 1 + (is_whole and 1 or 3) -- the arguments of the original take slots too
  if not (first > -2 ^ 30 and last < 2 ^ 30 and slots <= STACK_SLOTS) then fail("too many results to unpack") end
  if is_whole then return unpack(list) end
  return unpack(list, first, last)
end

function globals.loadstring(source, name)
  ignoring_lines = nil -- the new code may take the name of the script
  source = support.text(source, 1, "loadstring")
  if sub(source, 1, 1) == "\27" then return nil, "bytecode is not accepted" end
  local chunk, problem = within_limit(loadstring(source, support.text(name or source, 2, "loadstring")))
  if not chunk then return nil, problem end
  return setfenv(chunk, environment)
end

-- The original would run the script's code in the middle of parsing, which the parser does not survive.
function globals.load(read, name)
  local pieces = {}
  for piece in function() return read() end do
    if piece == "" then break end
    pieces[#pieces + 1] = piece
  end
  return globals.loadstring(table.concat(pieces), name or "=(load)")
end

-- Runs

-- Returns the result of a script in the form that values.py reads.
local function reply_of(value, depth)
  local kind = type(value)
  if kind == "string" then return value end
  if kind == "number" then return value > -2 ^ 63 and value < 2 ^ 63 and (math.modf(value)) or -2 ^ 63 end
  if kind == "boolean" then return protocol == 3 and {boolean = value} or value and 1 end
  if kind ~= "table" then return false end
  if depth == 0 then return {err = "ERR reached lua stack limit"} end
  local function field(name, wanted, owner)
    local found = rawget(owner or value, name)
    return type(found) == wanted and found
  end
  if field("err", "string") then return {err = value.err} end
  if field("ok", "string") then return {ok = value.ok} end
  if field("double", "number") then return {double = format("%.17g", value.double)} end
  if field("big_number", "string") then return value.big_number end
  if field("verbatim_string", "table") and field("string", "string", value.verbatim_string) then
    return value.verbatim_string.string
  end
  local items = {}
  if field("map", "table") then
    for key, item in next, value.map do
      if type(key) == "table" then refuse("a key of a map must not be a table") end
      items[#items + 1] = {reply_of(key, depth - 1), reply_of(item, depth - 1)}
    end
    return {map = items}
  end
  if field("set", "table") then
    for member in next, value.set do items[#items + 1] = reply_of(member, depth - 1) end
    return {set = items}
  end
  for index, item in ipairs(value) do items[index] = reply_of(item, depth - 1) end
  return items
end

local function describe(problem)
  within_limit(false, problem)
  local text = type(problem) == "table" and rawget(problem, "err")
  if type(text) ~= "string" then
    text = type(problem) == "table" and "ERR unknown error" or "ERR " .. tostring(problem)
  end
  return format("%s script: %s, on %s:%s.", text, running.hash, CHUNK_NAME, current_line())
end

local function reset()
  globals.KEYS, globals.ARGV = nil, nil
  for view in next, contents do -- table.insert ignores metatables
    for key in next, view do rawset(view, key, nil) end
  end
  reset_cjson()
  collectgarbage("setpause", 200)
  collectgarbage("setstepmul", 200)
  collectgarbage("restart")
  if collectgarbage("count") > LEFTOVER_KIB then collectgarbage() end
end

local handlers = {}

function handlers.compile(hash, source, forgets_others)
  if forgets_others then scripts = {} end
  local chunk, problem = globals.loadstring(source, CHUNK_NAME)
  if not chunk then return {err = "ERR Error compiling script (new function): " .. problem} end
  scripts[hash] = {
    hash = hash, chunk = chunk, tail_line = tail_line_of(source), ignoring_lines = ignoring_lines_of(chunk),
  }
  return false
end

function handlers.run(hash, keys, arguments, seed, depth, is_quick)
  running, protocol, globals.KEYS, globals.ARGV = scripts[hash], 2, keys, arguments
  ignoring_lines = is_quick and running.ignoring_lines
  math.randomseed(seed)
  local ok, result = within_limit(xpcall(function() return reply_of(running.chunk(), depth) end, describe))
  reset()
  if ok then return result end
  return {err = type(result) == "string" and result or "ERR unknown error"}
end

return function(bytes)
  local message = decode(bytes, 1)
  return encode_with_unsent({"done", handlers[message[1]](unpack(message, 2))})
end
