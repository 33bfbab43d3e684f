-- The library `cmsgpack`. The other results encode and decode the messages of the gateway.

local support = ...
local fail, binary = support.fail, support.binary
local from_integer, to_integer = binary.from_integer, binary.to_integer
local byte, char, concat, next, sub, type = string.byte, string.char, table.concat, next, string.sub, type

local NESTING = 16 -- deeper tables are packed as nil
local cmsgpack = {_NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0"}

local function number_bytes(value)
  if value % 1 ~= 0 or value < -2 ^ 63 or value >= 2 ^ 63 then
    local single = binary.from_float(value, 4)
    return binary.to_float(single, 1, 4) == value and "\202" .. single or "\203" .. binary.from_float(value, 8)
  end
  if value >= -32 and value < 128 then return char(value % 256) end
  for power = 0, 3 do
    local size = 2 ^ power
    if value < 256 ^ size and value >= -256 ^ size / 2 then
      return char((value < 0 and 0xd0 or 0xcc) + power) .. from_integer(value, size)
    end
  end
end

local function header(count, short_code, short_limit, long_code)
  if count < short_limit then return char(short_code + count) end
  return count < 65536 and char(long_code) .. from_integer(count, 2) or char(long_code + 1) .. from_integer(count, 4)
end

local function append(parts, value, depth)
  local kind, last = type(value), #parts
  if kind == "string" then
    local size = #value
    parts[last + 1] = size >= 32 and size < 256 and char(0xd9, size) or header(size, 0xa0, 32, 0xda)
    parts[last + 2] = value
  elseif kind == "number" then
    parts[last + 1] = number_bytes(value)
  elseif kind == "boolean" then
    parts[last + 1] = value and "\195" or "\194"
  elseif kind ~= "table" or depth == 0 then
    parts[last + 1] = "\192"
  else
    local count, largest = 0, 0
    for key in next, value do
      count = count + 1
      if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then largest = math.huge end
      if largest < math.huge and key > largest then largest = key end
    end
    if largest == count then
      parts[last + 1] = header(count, 0x90, 16, 0xdc)
      for index = 1, count do append(parts, value[index], depth - 1) end
    else
      parts[last + 1] = header(count, 0x80, 16, 0xde)
      for key, item in next, value do
        append(parts, key, depth - 1)
        append(parts, item, depth - 1)
      end
    end
  end
  return parts
end

-- Each of these returns the value that begins at a position, and the position after it.
local decode

local function need(text, position, size)
  if position + size > #text + 1 then fail("Missing bytes in input.") end
  return position + size
end

local function decode_string(text, position, size)
  local after = need(text, position, size)
  return sub(text, position, after - 1), after
end

local function decode_array(text, position, count)
  local array = {}
  for index = 1, count do array[index], position = decode(text, position) end
  return array, position
end

local function decode_map(text, position, count)
  local map, key = {}, nil
  for _ = 1, count do
    key, position = decode(text, position)
    if key == nil then fail("table index is nil") end
    map[key], position = decode(text, position)
  end
  return map, position
end

local COUNTED = {
  [0xd9] = {1, decode_string}, [0xda] = {2, decode_string}, [0xdb] = {4, decode_string},
  [0xdc] = {2, decode_array}, [0xdd] = {4, decode_array}, [0xde] = {2, decode_map}, [0xdf] = {4, decode_map},
}

function decode(text, position)
  local code = byte(text, position) or fail("Missing bytes in input.")
  position = position + 1
  if code < 0x80 then return code, position end
  if code < 0x90 then return decode_map(text, position, code - 0x80) end
  if code < 0xa0 then return decode_array(text, position, code - 0x90) end
  if code < 0xc0 then return decode_string(text, position, code - 0xa0) end
  if code >= 0xe0 then return code - 256, position end
  if code == 0xc0 then return nil, position end
  if code == 0xc2 or code == 0xc3 then return code == 0xc3, position end
  if code >= 0xca and code <= 0xd3 then
    local size = 2 ^ (code % 4)
    local after = need(text, position, size)
    return (code < 0xcc and binary.to_float or to_integer)(text, position, size, code >= 0xd0), after
  end
  local counted = COUNTED[code] or fail("Bad data format in input.")
  local after = need(text, position, counted[1])
  return counted[2](text, after, to_integer(text, position, counted[1]))
end

function cmsgpack.pack(...)
  local count, values, parts = select("#", ...), {...}, {}
  if count == 0 then fail("bad argument #0 to 'pack' (MessagePack pack needs input.)") end
  for index = 1, count do append(parts, values[index], NESTING) end
  return concat(parts)
end

-- Returns the offset of the rest, or -1, followed by the values.
local function unpack_some(name, text, limit, offset)
  text = support.text(text, 1, name)
  limit, offset = support.number(limit, 2, name), support.number(offset or 0, 3, name)
  if not (offset >= 0 and limit >= 0) then
    fail("Invalid request to unpack with offset of %d and limit of %d.", offset, #text)
  end
  if offset > #text then fail("Start offset %d greater than input length %d.", offset, #text) end
  local values, count, position = {}, 0, offset + 1
  while position <= #text and count < limit do
    count = count + 1
    values[count], position = decode(text, position)
  end
  return position > #text and -1 or position - 1, unpack(values, 1, count)
end

function cmsgpack.unpack(text) return select(2, unpack_some("unpack", text, math.huge)) end

function cmsgpack.unpack_one(text, offset) return unpack_some("unpack_one", text, 1, offset) end

function cmsgpack.unpack_limit(text, limit, offset) return unpack_some("unpack_limit", text, limit, offset) end

return cmsgpack, function(message) return concat(append({}, message, math.huge)) end, decode
