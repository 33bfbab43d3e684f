-- The library `cjson`. The second result restores its settings.

local support = ...
local fail = support.fail
local char, concat, find, floor, format = string.char, table.concat, string.find, math.floor, string.format
local gsub, match, next, sub, type = string.gsub, string.match, next, string.sub, type

local null = newproxy(false)
local cjson = {_NAME = "cjson", _VERSION = "2.1.0", null = null}

-- Settings

local DEFAULTS = {
  encode_sparse_array = {false, 2, 10}, encode_max_depth = {1000}, decode_max_depth = {1000},
  encode_number_precision = {14}, encode_keep_buffer = {true}, encode_invalid_numbers = {false},
  decode_invalid_numbers = {true},
}
local SWITCHES = {[true] = true, [false] = false, on = true, off = false}
local settings = DEFAULTS

for name, defaults in next, DEFAULTS do
  cjson[name] = function(...)
    local given, values = {...}, {unpack(settings[name])}
    for index, default in ipairs(defaults) do
      local value = given[index]
      if value == nil or (value == "null" and name == "encode_invalid_numbers") then
        values[index] = value or values[index]
      elseif type(default) == "boolean" then
        if SWITCHES[value] == nil then fail("bad argument #%d to '%s' (invalid option)", index, name) end
        values[index] = SWITCHES[value]
      else
        local least, most = index > 1 and 0 or 1, name == "encode_number_precision" and 14 or 2 ^ 31 - 1
        values[index] = floor(support.number(value, index, name))
        if not (values[index] >= least and values[index] <= most) then
          fail("bad argument #%d to '%s' (expected integer between %d and %d)", index, name, least, most)
        end
      end
    end
    if settings == DEFAULTS then settings = setmetatable({}, {__index = DEFAULTS}) end
    settings[name] = values
    return unpack(values)
  end
end

-- Encoding

local UNESCAPED = {['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t"}
local ESCAPED = {["\127"] = "\\u007f"}
for code = 0, 31 do ESCAPED[char(code)] = format("\\u%04x", code) end
for letter, character in next, UNESCAPED do ESCAPED[character] = "\\" .. letter end

local function number_text(value)
  if value - value ~= 0 then
    local allowed = settings.encode_invalid_numbers[1] or fail("Cannot serialise number: must not be NaN or Inf")
    if allowed == "null" then return "null" end
    if value ~= value then return "nan" end
  end
  return format("%." .. settings.encode_number_precision[1] .. "g", value)
end

-- Returns 0 for a table that is encoded as an object.
local function array_length(value)
  local count, largest = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    count, largest = count + 1, key > largest and key or largest
  end
  local converts, ratio, safe = unpack(settings.encode_sparse_array)
  if ratio > 0 and largest > count * ratio and largest > safe then
    return converts and 0 or fail("Cannot serialise table: excessively sparse array")
  end
  return largest
end

local function encode(value, depth)
  local kind = type(value)
  if kind == "string" then return '"' .. gsub(value, '[%z\1-\31"\\/\127]', ESCAPED) .. '"' end
  if kind == "number" then return number_text(value) end
  if kind == "boolean" then return tostring(value) end
  if value == nil or value == null then return "null" end
  if kind ~= "table" then fail("Cannot serialise %s: type not supported", kind) end
  if depth > settings.encode_max_depth[1] then fail("Cannot serialise, excessive nesting (%d)", depth) end
  local parts, length = {}, array_length(value)
  if length > 0 then
    for index = 1, length do parts[index] = encode(rawget(value, index), depth + 1) end
    return "[" .. concat(parts, ",") .. "]"
  end
  for key, item in next, value do
    if type(key) == "number" then key = number_text(key) end
    if type(key) ~= "string" then fail("Cannot serialise %s: table key must be a number or string", type(key)) end
    parts[#parts + 1] = encode(key) .. ":" .. encode(item, depth + 1)
  end
  return "{" .. concat(parts, ",") .. "}"
end

function cjson.encode(...)
  if select("#", ...) ~= 1 then fail("bad argument #1 to 'encode' (expected 1 argument)") end
  return encode(..., 1)
end

-- Decoding. A token is returned as its kind, its start, the position after it, and its value.

local PUNCTUATION = {
  ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END", [":"] = "T_COLON",
  [","] = "T_COMMA", [""] = "T_END",
}
local SCALARS = {T_STRING = true, T_NUMBER = true, T_BOOLEAN = true, T_NULL = true}

local function utf8(code)
  if code < 0x80 then return char(code) end
  local tail, room = "", 0x40
  repeat
    tail, code, room = char(0x80 + code % 0x40) .. tail, floor(code / 0x40), room / 2
  until code < room
  return char(0x100 - 2 * room + code) .. tail
end

local function unicode_escape(text, position)
  local code = tonumber(match(text, "^\\u(%x%x%x%x)", position) or "", 16)
  if not code then return end
  if code < 0xd800 or code > 0xdfff then return utf8(code), position + 6 end
  local low = tonumber(match(text, "^\\u([dD][c-fC-F]%x%x)", position + 6) or "", 16)
  if low and code < 0xdc00 then return utf8(0x10000 + code % 0x400 * 0x400 + low % 0x400), position + 12 end
end

local function string_token(text, start)
  local parts, position = {}, start + 1
  while true do
    local stop = find(text, '[%z"\\]', position) or #text + 1
    local mark, letter, character = sub(text, stop, stop), sub(text, stop + 1, stop + 1), nil
    parts[#parts + 1] = sub(text, position, stop - 1)
    if mark == '"' then return "T_STRING", start, stop + 1, concat(parts) end
    if mark ~= "\\" then return "unexpected end of string", stop end
    if letter == "u" then
      character, position = unicode_escape(text, stop)
    else
      character, position = UNESCAPED[letter], stop + 2
    end
    if not character then return letter == "u" and "invalid unicode escape code" or "invalid escape code", stop end
    parts[#parts + 1] = character
  end
end

local function number_token(text, start)
  local word = match(text, "^[+-]?0[xX]%x+", start) or match(text, "^[+-]?%a+", start)
  local is_standard = not word and not find(text, "^%+", start) and not find(text, "^%-?0%d", start)
  word = word or match(text, "^[+-]?%d+%.?%d*", start) or match(text, "^[+-]%.%d+", start) or ""
  word = word .. (match(text, "^[eE][+-]?%d+", start + #word) or "")
  local value = (is_standard or settings.decode_invalid_numbers[1]) and tonumber(word)
  if value then return "T_NUMBER", start, start + #word, value end
  return find(text, "^[%d-]", start) and "invalid number" or "invalid token", start
end

local function token(text, position)
  local start = find(text, "[^ \t\r\n]", position) or #text + 1
  local first = sub(text, start, start)
  if PUNCTUATION[first] then return PUNCTUATION[first], start, start + 1 end
  if first == '"' then return string_token(text, start) end
  if find(text, "^true", start) then return "T_BOOLEAN", start, start + 4, true end
  if find(text, "^false", start) then return "T_BOOLEAN", start, start + 5, false end
  if find(text, "^null", start) then return "T_NULL", start, start + 4, null end
  return number_token(text, start)
end

local function expect(wanted, description, kind, start, after, value)
  if kind ~= wanted then fail("Expected %s but found %s at character %d", description, kind, start) end
  return after, value
end

-- Returns the value that begins with a token, and the position after it.
local function decode(text, depth, kind, start, after, value)
  if SCALARS[kind] then return value, after end
  local is_object, result, count = kind == "T_OBJ_BEGIN", {}, 0
  if not is_object then expect("T_ARR_BEGIN", "value", kind, start) end
  if depth > settings.decode_max_depth[1] then
    fail("Found too many nested data structures (%d) at character %d", depth, start)
  end
  local closing = is_object and "T_OBJ_END" or "T_ARR_END"
  kind, start, after, value = token(text, after)
  if kind == closing then return result, after end
  while true do
    count = count + 1
    local key = count
    if is_object then
      after, key = expect("T_STRING", "object key string", kind, start, after, value)
      kind, start, after, value = token(text, (expect("T_COLON", "colon", token(text, after))))
    end
    result[key], after = decode(text, depth + 1, kind, start, after, value)
    kind, start, after = token(text, after)
    if kind == closing then return result, after end
    expect("T_COMMA", is_object and "comma or object end" or "comma or array end", kind, start)
    kind, start, after, value = token(text, after)
  end
end

function cjson.decode(...)
  if select("#", ...) ~= 1 then fail("bad argument #1 to 'decode' (expected 1 argument)") end
  local text = support.text(..., 1, "decode")
  local value, after = decode(text, 1, token(text, 1))
  expect("T_END", "the end", token(text, after))
  return value
end

return cjson, function() settings = DEFAULTS end
