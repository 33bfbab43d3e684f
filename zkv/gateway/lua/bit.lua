-- The library `bit`: LuaBitOp's operations on 32-bit integers. Results are signed.

local support = ...
local floor, select = math.floor, select
local bit = {}

local function unsigned(value, position, name)
  local rounded = (support.number(value, position, name) + (2 ^ 52 + 2 ^ 51)) % 2 ^ 32 -- to the nearest integer
  return rounded == rounded and rounded or 0
end

local function signed(value)
  value = value % 2 ^ 32
  return value < 2 ^ 31 and value or value - 2 ^ 32
end

local function both(a, b)
  local result, weight = 0, 1
  while a > 0 and b > 0 do
    local low_a, low_b = a % 2, b % 2
    result, weight, a, b = result + low_a * low_b * weight, weight * 2, (a - low_a) / 2, (b - low_b) / 2
  end
  return result
end

for name, combine in pairs({
  band = both,
  bor = function(a, b) return a + b - both(a, b) end,
  bxor = function(a, b) return a + b - 2 * both(a, b) end,
}) do
  bit[name] = function(...)
    local operands = {...}
    local result = unsigned(operands[1], 1, name)
    for index = 2, select("#", ...) do result = combine(result, unsigned(operands[index], index, name)) end
    return signed(result)
  end
end

local function rotated(value, count)
  return value * 2 ^ count % 2 ^ 32 + floor(value / 2 ^ (32 - count))
end

for name, shift in pairs({
  lshift = function(value, count) return value * 2 ^ count end,
  rshift = function(value, count) return floor(value / 2 ^ count) end,
  arshift = function(value, count) return floor(signed(value) / 2 ^ count) end,
  rol = rotated,
  ror = function(value, count) return rotated(value, 32 - count) end,
}) do
  bit[name] = function(value, count) return signed(shift(unsigned(value, 1, name), unsigned(count, 2, name) % 32)) end
end

function bit.tobit(value) return signed(unsigned(value, 1, "tobit")) end

function bit.bnot(value) return signed(-1 - unsigned(value, 1, "bnot")) end

function bit.bswap(value)
  local rest, result = unsigned(value, 1, "bswap"), 0
  for _ = 1, 4 do rest, result = floor(rest / 256), result * 256 + rest % 256 end
  return signed(result)
end

function bit.tohex(value, digits)
  digits = signed(unsigned(digits or 8, 2, "tohex"))
  local text = string.format(digits < 0 and "%08X" or "%08x", unsigned(value, 1, "tohex"))
  return string.sub(text, 9 - math.min(math.abs(digits), 8))
end

return bit
