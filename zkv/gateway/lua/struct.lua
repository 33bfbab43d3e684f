-- The library `struct`. The second result converts between numbers and big-endian bytes, also for cmsgpack.

local support = ...
local fail = support.fail
local byte, char, floor, rep, sub = string.byte, string.char, math.floor, string.rep, string.sub
local binary, struct = {}, {}

function binary.from_integer(value, size)
  local bytes = {}
  for index = size, 1, -1 do
    local rest = floor(value / 256)
    bytes[index], value = value - rest * 256, rest
  end
  return char(unpack(bytes, 1, size))
end

function binary.to_integer(text, position, size, is_signed)
  local high, low = byte(text, position), 0 -- two parts, so that the result is rounded only once
  if is_signed and high >= 128 then high = high - 256 end
  for index = 1, size - 1 do
    local digit = byte(text, position + index)
    if index < 4 then high = high * 256 + digit else low = low * 256 + digit end
  end
  return size > 4 and high * 256 ^ (size - 4) + low or high
end

local FRACTION_BITS, BIAS = {[4] = 23, [8] = 52}, {[4] = 127, [8] = 1023}

function binary.from_float(value, size)
  local bits, bias = FRACTION_BITS[size], BIAS[size]
  local sign, exponent, fraction = (value < 0 or 1 / value < 0) and 1 or 0, 2 * bias + 1, 0
  if value ~= value then
    fraction = 2 ^ (bits - 1)
  elseif value == 0 then
    exponent = 0
  elseif math.abs(value) < math.huge then
    local power = math.max(select(2, math.frexp(value)) - 1, 1 - bias)
    local exact = math.ldexp(math.abs(value), bits - power)
    local rounded = floor(exact)
    if exact - rounded > 0.5 or (exact - rounded == 0.5 and rounded % 2 == 1) then rounded = rounded + 1 end
    local biased = power + bias - 1 + floor(rounded / 2 ^ bits)
    if biased < exponent then exponent, fraction = biased, rounded % 2 ^ bits end
  end
  local low_size = size - 2
  local high = sign * 2 ^ 15 + exponent * 2 ^ (bits - 8 * low_size) + floor(fraction / 256 ^ low_size)
  return binary.from_integer(high, 2) .. binary.from_integer(fraction, low_size)
end

function binary.to_float(text, position, size)
  local bits, bias, low_size = FRACTION_BITS[size], BIAS[size], size - 2
  local high, unit = binary.to_integer(text, position, 2), 2 ^ (bits - 8 * low_size)
  local sign, exponent = high >= 2 ^ 15 and -1 or 1, floor(high % 2 ^ 15 / unit)
  local fraction = high % unit * 256 ^ low_size + binary.to_integer(text, position + 2, low_size)
  if exponent == 2 * bias + 1 then return fraction == 0 and sign * math.huge or math.abs(0 / 0) end
  if exponent > 0 then fraction = fraction + 2 ^ bits end
  return sign * math.ldexp(fraction, math.max(exponent, 1) - bias - bits)
end

local SIZES = {b = 1, B = 1, h = 2, H = 2, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1, i = 4, I = 4, c = 1, s = 0}
local LARGEST_INTEGER = 32

-- Iterates over the fields of a format: their letter, size and alignment, and a function that orders their bytes.
local function fields(layout, name)
  layout = support.text(layout, 1, name)
  local position, alignment, order = 1, 1, string.reverse
  return function()
    while position <= #layout do
      local letter, digits = string.match(layout, "^([iIc!])(%d*)", position)
      letter, digits = letter or sub(layout, position, position), digits or ""
      position = position + 1 + #digits
      local size = tonumber(digits) or SIZES[letter]
      if size and size >= 2 ^ 31 then fail("integral size overflow") end
      if letter == "!" then
        alignment = size or 8
        if math.frexp(alignment) ~= 0.5 then fail("alignment %d is not a power of 2", alignment) end
      elseif letter == "<" or letter == ">" then
        order = letter == "<" and string.reverse or tostring
      elseif size then
        if (letter == "i" or letter == "I") and (size > LARGEST_INTEGER or size == 0) then
          fail("integral size %d is larger than limit of %d", size, LARGEST_INTEGER)
        end
        return letter, size, (letter == "c" or letter == "s") and 1 or math.min(size, alignment), order
      elseif letter ~= " " then
        fail("bad argument #1 to '%s' (invalid format option '%s')", name, letter)
      end
    end
  end
end

function struct.pack(layout, ...)
  local values, used, parts, length = {...}, 0, {}, 0
  for letter, size, alignment, order in fields(layout, "pack") do
    local part = "\0"
    if letter ~= "x" then used = used + 1 end
    if letter == "c" or letter == "s" then
      part = support.text(values[used], used + 1, "pack")
      if #part < size then fail("bad argument #%d to 'pack' (string too short)", used + 1) end
      part = letter == "s" and part .. "\0" or size > 0 and sub(part, 1, size) or part
    elseif letter == "f" or letter == "d" then
      part = order(binary.from_float(support.number(values[used], used + 1, "pack"), size))
    elseif letter ~= "x" then
      part = order(binary.from_integer(math.modf(support.number(values[used], used + 1, "pack")), size))
    end
    parts[#parts + 1] = rep("\0", -length % alignment) .. part
    length = length + #parts[#parts]
  end
  return table.concat(parts)
end

function struct.unpack(layout, text, start)
  text = support.text(text, 2, "unpack")
  local values, offset = {}, floor(support.number(start or 1, 3, "unpack")) - 1
  if not (offset >= 0) then fail("bad argument #3 to 'unpack' (offset must be 1 or greater)") end
  for letter, size, alignment, order in fields(layout, "unpack") do
    offset = offset + -offset % alignment
    if letter == "c" and size == 0 then
      size = tonumber((table.remove(values))) or fail("format 'c0' needs a previous size")
    elseif letter == "s" then
      size = (string.find(text, "\0", offset + 1, true) or fail("unfinished string in data")) - offset
    end
    if not (size >= 0 and offset + size <= #text) then fail("bad argument #2 to 'unpack' (data string too short)") end
    local part = sub(text, offset + 1, offset + size)
    if letter == "c" or letter == "s" then
      values[#values + 1] = letter == "s" and sub(part, 1, -2) or part
    elseif letter == "f" or letter == "d" then
      values[#values + 1] = binary.to_float(order(part), 1, size)
    elseif letter ~= "x" then
      values[#values + 1] = binary.to_integer(order(part), 1, size, letter == string.lower(letter))
    end
    offset = offset + size
  end
  values[#values + 1] = offset + 1
  return unpack(values)
end

function struct.size(layout)
  local length = 0
  for letter, size, alignment in fields(layout, "size") do
    if size == 0 then
      fail("bad argument #1 to 'size' (option '%s' has no fixed size)", letter == "s" and "s" or "c0")
    end
    length = length + -length % alignment + size
  end
  return length
end

return struct, binary
