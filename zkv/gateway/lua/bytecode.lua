-- Returns the function that finds the lines on which a compiled script ignores the result of every redis.call.
--
-- A function can learn the line of its caller, but not the instruction, and a script may give redis.call any name. A
-- line therefore qualifies only if all its calls are statements. Two kinds of call do not count: a tail call, after
-- which redis.call sees no line, and that of a global function such as unpack, because scripts cannot assign globals.
--
-- ldump.c and lopcodes.h of Lua 5.1 define the format.

local byte, dump, floor = string.byte, string.dump, math.floor

local GET_GLOBAL, JUMP, CALL, CALL_ITERATOR, SET_LIST = 5, 22, 28, 33, 34
local JUMP_BIAS = 2 ^ 17 - 1
local NO_RESULTS = 1 -- as the operand C of CALL
local BOOLEAN, NUMBER, STRING = 1, 3, 4
local HEADER_BYTES = 12
local MAX_BYTES = 512 * 1024 -- reading more would take much of the processor time that a compilation has

-- Updates `ignores`, which maps a line to a boolean, with the calls of one function.
local function mark_calls(code, lines, ignores)
  local globals, jump_targets = {}, {} -- `globals` is a stack of the registers that certainly hold a global
  local at = 1
  while code[at] do
    local word, line = code[at], lines[at]
    local op, a, c = word % 64, floor(word / 64) % 256, floor(word / 2 ^ 14) % 512
    if jump_targets[at] then globals = {} end
    while #globals > 0 and globals[#globals] > a do globals[#globals] = nil end
    local is_global = globals[#globals] == a
    if is_global then globals[#globals] = nil end

    if op == GET_GLOBAL then
      globals[#globals + 1] = a
    elseif op == JUMP then
      jump_targets[at + 1 + floor(word / 2 ^ 14) - JUMP_BIAS] = true
    elseif op == CALL and not is_global then
      ignores[line] = ignores[line] ~= false and c == NO_RESULTS
    elseif op == CALL_ITERATOR then
      ignores[line] = false
    elseif op == SET_LIST and c == 0 then
      at = at + 1 -- the next word is an operand
    end
    at = at + 1
  end
end

return function(chunk)
  local bytes, position, ignores = dump(chunk), HEADER_BYTES + 1, {}
  local is_little_endian = byte(bytes, 7) == 1
  local int_bytes, size_bytes, instruction_bytes, number_bytes = byte(bytes, 8, 11)

  local function skip(size) position = position + size end

  local function integer(size)
    local value = 0
    for index = 1, size do
      value = 256 * value + byte(bytes, position + (is_little_endian and size - index or index - 1))
    end
    skip(size)
    return value
  end

  local function integers(size)
    local values = {}
    for index = 1, integer(int_bytes) do values[index] = integer(size) end
    return values
  end

  local function read_function()
    skip(integer(size_bytes) + 2 * int_bytes + 4) -- its source, its first and last line, and four counts
    local code = integers(instruction_bytes)
    for _ = 1, integer(int_bytes) do -- constants
      local kind = integer(1)
      skip(kind == STRING and integer(size_bytes) or kind == NUMBER and number_bytes or kind == BOOLEAN and 1 or 0)
    end
    for _ = 1, integer(int_bytes) do read_function() end
    mark_calls(code, integers(int_bytes), ignores)
    for _ = 1, integer(int_bytes) do skip(integer(size_bytes) + 2 * int_bytes) end -- locals
    for _ = 1, integer(int_bytes) do skip(integer(size_bytes)) end -- upvalues
  end

  if #bytes <= MAX_BYTES then read_function() end
  return ignores
end
