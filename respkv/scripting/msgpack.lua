-- The cmsgpack library. `pack_number` and `unpack_number` convert doubles, and negative or 64-bit integers.
local function_of, repeats, pack_number, unpack_number = ...

local byte, char, format, sub = string.byte, string.char, string.format, string.sub
local concat, floor, next, select, type, unpack = table.concat, math.floor, next, select, type, unpack

local NESTING_MAX = 16 -- tables nested deeper are encoded as nil
local function fail(text, ...) error(format(text, ...), 0) end

-- ---- packing

-- Encodes a length: within the type byte if it is below `short`, otherwise in the following 2 or 4 bytes.
local function head(length, short_first, short, first)
  if length < short then return char(short_first + length) end
  if length < 65536 then return char(first, floor(length / 256), length % 256) end
  return char(first + 1, floor(length / 16777216), floor(length / 65536) % 256, floor(length / 256) % 256, length % 256)
end

local function packed_number(value)
  if floor(value) ~= value or value < -32 or value >= 4294967296 then return pack_number(value) end
  if value < 128 then return char(value % 256) end
  if value < 256 then return char(0xCC, value) end
  if value < 65536 then return char(0xCD, floor(value / 256), value % 256) end
  return char(0xCE, floor(value / 16777216), floor(value / 65536) % 256, floor(value / 256) % 256, value % 256)
end

local function is_array(value)
  local count, largest = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key <= 0 or floor(key) ~= key then return false end
    if key > largest then largest = key end
    count = count + 1
  end
  return largest == count, count
end

local pack

-- Like `pack`, it appends pieces to `out`, which holds `count` of them, and returns the new count.
local pack_table = repeats.skipping(function(value, out, count, level)
  local array, length = is_array(value)
  count = count + 1
  if array then
    out[count] = head(length, 0x90, 16, 0xDC)
    for i = 1, length do count = pack(value[i], out, count, level + 1) end
  else
    length = 0
    for _ in next, value do length = length + 1 end
    out[count] = head(length, 0x80, 16, 0xDE)
    for key, item in next, value do count = pack(item, out, pack(key, out, count, level + 1), level + 1) end
  end
  return count
end)

function pack(value, out, count, level)
  local kind = type(value)
  if kind == "string" then
    local length = #value
    count = count + 1
    out[count] = length >= 32 and length < 256 and char(0xD9, length) or head(length, 0xA0, 32, 0xDA)
  elseif kind == "number" then
    value = packed_number(value)
  elseif kind == "boolean" then
    value = value and "\195" or "\194"
  elseif kind ~= "table" or level == NESTING_MAX then
    value = "\192"
  else
    return pack_table(value, out, count, level)
  end
  out[count + 1] = value
  return count + 1
end

-- ---- unpacking: each function takes the text and a position, and returns a value and the position after it

local unpack_value

local function bytes_at(text, at, count)
  if at + count - 1 > #text then fail("Missing bytes in input.") end
  return sub(text, at, at + count - 1), at + count
end

local function length_at(text, at, count) -- `count` is 1, 2 or 4 bytes
  if at + count - 1 > #text then fail("Missing bytes in input.") end
  local a, b, c, d = byte(text, at, at + count - 1)
  if count == 1 then return a, at + 1 end
  if count == 2 then return a * 256 + b, at + 2 end
  return a * 16777216 + b * 65536 + c * 256 + d, at + 4
end

local function array_at(text, at, count)
  local array = {}
  for i = 1, count do array[i], at = unpack_value(text, at) end
  return array, at
end

local function map_at(text, at, count)
  local map = {}
  for _ = 1, count do
    local key, value
    key, at = unpack_value(text, at)
    value, at = unpack_value(text, at)
    if key == nil or key ~= key then fail("Bad data format in input.") end
    map[key] = value
  end
  return map, at
end

local NUMBER_BYTES = {
  [0xCA] = 4, [0xCB] = 8, [0xCC] = 1, [0xCD] = 2, [0xCE] = 4, [0xCF] = 8, [0xD0] = 1, [0xD1] = 2, [0xD2] = 4, [0xD3] = 8,
}
local WITH_LENGTH = { -- the size of the length field, and the decoder for what follows it
  [0xD9] = {1, bytes_at}, [0xDA] = {2, bytes_at}, [0xDB] = {4, bytes_at},
  [0xDC] = {2, array_at}, [0xDD] = {4, array_at}, [0xDE] = {2, map_at}, [0xDF] = {4, map_at},
}

function unpack_value(text, at)
  local first = byte(text, at)
  if not first then fail("Missing bytes in input.") end
  if first < 0xC0 then
    if first >= 0xA0 then -- a short string, the most common value
      local last = at + first - 0xA0
      if last > #text then fail("Missing bytes in input.") end
      return sub(text, at + 1, last), last + 1
    end
    if first < 0x80 then return first, at + 1 end
    if first < 0x90 then return map_at(text, at + 1, first - 0x80) end
    return array_at(text, at + 1, first - 0x90)
  end
  if first == 0xC0 then return nil, at + 1 end
  if first == 0xC2 or first == 0xC3 then return first == 0xC3, at + 1 end
  if first >= 0xE0 then return first - 256, at + 1 end
  if first >= 0xCC and first <= 0xCE then return length_at(text, at + 1, NUMBER_BYTES[first]) end
  if NUMBER_BYTES[first] then
    local digits, after = bytes_at(text, at + 1, NUMBER_BYTES[first])
    return unpack_number(first, digits), after
  end
  local kind = WITH_LENGTH[first]
  if not kind then fail("Bad data format in input.") end
  local length, after = length_at(text, at + 1, kind[1])
  return kind[2](text, after, length)
end

-- Decodes up to `limit` values after `offset` bytes. Returns them, their number, and the position after them.
local function unpack_some(text, limit, offset)
  local values, count, at = {}, 0, offset + 1
  while at <= #text and count < limit do
    count = count + 1
    values[count], at = unpack_value(text, at)
  end
  return values, count, at
end

local function checked(name, text)
  if type(text) == "number" then return tostring(text) end
  if type(text) ~= "string" then fail("bad argument #1 to '%s' (string expected, got %s)", name, type(text)) end
  return text
end

local function unpack_from(name, text, limit, offset)
  text, offset = checked(name, text), offset or 0
  if offset < 0 or limit < 0 then
    fail("Invalid request to unpack with offset of %d and limit of %d.", offset, #text)
  elseif offset > #text then
    fail("Start offset %d greater than input length %d.", offset, #text)
  end
  local is_all = limit == 0 and offset == 0
  local values, count, at = unpack_some(text, is_all and 1 / 0 or limit, offset)
  if is_all then return unpack(values, 1, count) end
  return at > #text and -1 or at - 1, unpack(values, 1, count)
end

return {
  _NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0", _COPYRIGHT = "", _DESCRIPTION = "MessagePack for Lua",
  pack = function_of(function(...)
    local arguments, out, count = select("#", ...), {bytes_left = 0}, 0
    if arguments == 0 then fail("bad argument #0 to 'pack' (MessagePack pack needs input.)") end
    for i = 1, arguments do count = pack((select(i, ...)), out, count, 0) end
    repeats.fill(out)
    return concat(out, "", 1, count)
  end),
  unpack = function_of(function(text)
    local values, count = unpack_some(checked("unpack", text), 1 / 0, 0)
    return unpack(values, 1, count)
  end),
  unpack_one = function_of(function(text, offset) return unpack_from("unpack_one", text, 1, offset) end),
  unpack_limit = function_of(function(text, limit, offset) return unpack_from("unpack_limit", text, limit, offset) end),
}
