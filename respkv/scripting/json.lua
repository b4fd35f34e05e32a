-- The cjson library. Each instance has its own settings. `null` represents JSON's null.
local null, function_of = ...

local byte, char, find, format, gsub, lower, match, sub =
  string.byte, string.char, string.find, string.format, string.gsub, string.lower, string.match, string.sub
local concat, floor, next, pairs, tonumber, type = table.concat, math.floor, next, pairs, tonumber, type

local function fail(text, ...) error(format(text, ...), 0) end

-- ---- decoding: each function takes the text and a position, and returns a value and the position after it

local TOKENS = {
  ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END", ['"'] = "T_STRING",
  [":"] = "T_COLON", [","] = "T_COMMA", [""] = "T_END", ["\0"] = "T_END",
}
local WORDS = {["true"] = true, ["false"] = false, ["null"] = null}
local INVALID_NUMBERS = {nan = 0 / 0, inf = 1 / 0, infinity = 1 / 0}
local ESCAPED = {['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t"}

local decode_string, decode_value

local function unexpected(expected, text, at)
  local found = TOKENS[sub(text, at, at)]
  if found == "T_STRING" then
    decode_string(text, at, expected) -- an error inside the string takes precedence
  elseif not found then
    local word = match(text, "^%a+", at)
    if WORDS[word] ~= nil then
      found = word == "null" and "T_NULL" or "T_BOOLEAN"
    else
      found = expected == "value" and find(text, "^[-%d]", at) and "invalid number"
        or find(text, "^-?%d", at) and "T_NUMBER" or "invalid token"
    end
  end
  fail("Expected %s but found %s at character %d", expected, found, at)
end

local function utf8(code)
  if code < 0x80 then return char(code) end
  local low = char(0x80 + code % 0x40)
  if code < 0x800 then return char(0xC0 + floor(code / 0x40)) .. low end
  low = char(0x80 + floor(code / 0x40) % 0x40) .. low
  if code < 0x10000 then return char(0xE0 + floor(code / 0x1000)) .. low end
  return char(0xF0 + floor(code / 0x40000), 0x80 + floor(code / 0x1000) % 0x40) .. low
end

-- Decodes a \uXXXX escape or a surrogate pair to UTF-8. Returns nil if it is invalid.
local function unicode(text, at)
  local code = tonumber(match(text, "^\\u(%x%x%x%x)", at) or "", 16)
  if not code or code < 0xD800 or code > 0xDFFF then return code and utf8(code), at + 6 end
  local second = tonumber(match(text, "^\\u(%x%x%x%x)", at + 6) or "", 16)
  if code > 0xDBFF or not second or second < 0xDC00 or second > 0xDFFF then return nil end
  return utf8(0x10000 + (code - 0xD800) * 0x400 + second - 0xDC00), at + 12
end

function decode_string(text, at, expected)
  local from, parts, count = at + 1, {}, 0
  while true do
    local stop = find(text, '["\\%z]', from) or #text + 1
    local found = byte(text, stop)
    if found == 34 and count == 0 then return sub(text, from, stop - 1), stop + 1 end
    parts[count + 1] = sub(text, from, stop - 1)
    if found == 34 then return concat(parts), stop + 1 end
    if found ~= 92 then fail("Expected %s but found unexpected end of string at character %d", expected, stop) end
    local letter = sub(text, stop + 1, stop + 1)
    local decoded
    if letter == "u" then decoded, from = unicode(text, stop) else decoded, from = ESCAPED[letter], stop + 2 end
    if not decoded then
      local what = letter == "u" and "invalid unicode escape code" or "invalid escape code"
      fail("Expected %s but found %s at character %d", expected, what, stop)
    end
    parts[count + 2] = decoded
    count = count + 2
  end
end

-- Whether the number at `at` uses syntax that C accepts but JSON does not: hexadecimal, leading zeros, inf or nan.
local function is_invalid(text, at) return not find(text, "^-?%d", at) or find(text, "^-?0[%dxX]", at) end

local function decode_number(text, at, settings)
  if not settings.decode_invalid_numbers and is_invalid(text, at) then return nil end
  local number = match(text, "^[-+]?0[xX]%x+", at) or match(text, "^[-+]?%d+%.?%d*", at)
  if not number then
    local sign, word = match(text, "^([-+]?)(%a+)", at)
    local value = INVALID_NUMBERS[lower(word or "")]
    if not value then return nil end
    return sign == "-" and -value or value, at + #sign + #word
  end
  local exponent = match(text, "^[eE][-+]?%d+", at + #number)
  if exponent and not find(number, "[xX]") then number = number .. exponent end
  return tonumber(number), at + #number
end

local function skip(text, at) return find(text, "[^ \t\r\n]", at) or #text + 1 end

local function decode_object(text, at, depth, settings)
  local object = {}
  at = skip(text, at)
  if byte(text, at) == 125 then return object, at + 1 end
  while true do
    if byte(text, at) ~= 34 then unexpected("object key string", text, at) end
    local key
    key, at = decode_string(text, at, "object key string")
    at = skip(text, at)
    if byte(text, at) ~= 58 then unexpected("colon", text, at) end
    object[key], at = decode_value(text, skip(text, at + 1), depth, settings)
    at = skip(text, at)
    local found = byte(text, at)
    if found == 125 then return object, at + 1 end
    if found ~= 44 then unexpected("comma or object end", text, at) end
    at = skip(text, at + 1)
  end
end

local function decode_array(text, at, depth, settings)
  local array, count = {}, 0
  at = skip(text, at)
  if byte(text, at) == 93 then return array, at + 1 end
  while true do
    count = count + 1
    array[count], at = decode_value(text, at, depth, settings)
    at = skip(text, at)
    local found = byte(text, at)
    if found == 93 then return array, at + 1 end
    if found ~= 44 then unexpected("comma or array end", text, at) end
    at = skip(text, at + 1)
  end
end

function decode_value(text, at, depth, settings)
  local first = byte(text, at)
  if first == 34 then return decode_string(text, at, "value") end
  if first == 123 or first == 91 then
    if depth >= settings.decode_max_depth then fail("Found too many nested data structures (%d) at character %d", depth + 1, at) end
    return (first == 123 and decode_object or decode_array)(text, at + 1, depth + 1, settings)
  end
  local word = match(text, "^%l+", at)
  if word and WORDS[word] ~= nil then return WORDS[word], at + #word end
  local number, after = decode_number(text, at, settings)
  if not number then unexpected("value", text, at) end
  return number, after
end

-- ---- encoding: each function appends pieces to `out`, which holds `count` of them, and returns the new count

local ESCAPES = {
  ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r",
  ["\t"] = "\\t", ["\127"] = "\\u007f",
}
for code = 0, 31 do ESCAPES[char(code)] = ESCAPES[char(code)] or format("\\u%04x", code) end

local function quoted(text)
  if find(text, '[%c"\\/]') then text = gsub(text, '[%c"\\/]', ESCAPES) end
  return '"' .. text .. '"'
end

local function refuse(value, reason) fail("Cannot serialise %s: %s", type(value), reason) end

local function number_text(number, settings)
  if number ~= number or number == 1 / 0 or number == -1 / 0 then
    if settings.encode_invalid_numbers == "null" then return "null" end
    if not settings.encode_invalid_numbers then refuse(number, "must not be NaN or Inf") end
    return number ~= number and "nan" or number > 0 and "inf" or "-inf"
  end
  return format(settings.number_format, number)
end

-- Returns the length of an array, or nil if the table must be encoded as an object.
local function array_length(value, settings)
  local length, items = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or floor(key) ~= key then return nil end
    if key > length then length = key end
    items = items + 1
  end
  if settings.sparse_ratio > 0 and length > items * settings.sparse_ratio and length > settings.sparse_safe then
    if not settings.sparse_convert then refuse(value, "excessively sparse array") end
    return nil
  end
  return length > 0 and length or nil
end

local encode_value

local function encode_table(value, out, count, depth, settings)
  if depth > settings.encode_max_depth then fail("Cannot serialise, excessive nesting (%d)", depth) end
  local length = array_length(value, settings)
  out[count + 1] = length and "[" or "{"
  count = count + 1
  if length then
    for i = 1, length do
      if i > 1 then count = count + 1 out[count] = "," end
      count = encode_value(value[i], out, count, depth, settings)
    end
  else
    local first = true
    for key, item in next, value do
      if not first then count = count + 1 out[count] = "," end
      first = false
      if type(key) == "number" then
        key = '"' .. number_text(key, settings) .. '"'
      elseif type(key) == "string" then
        key = quoted(key)
      else
        refuse(key, "table key must be a number or string")
      end
      out[count + 1], out[count + 2] = key, ":"
      count = encode_value(item, out, count + 2, depth, settings)
    end
  end
  out[count + 1] = length and "]" or "}"
  return count + 1
end

function encode_value(value, out, count, depth, settings)
  local kind = type(value)
  if kind == "table" then return encode_table(value, out, count, depth + 1, settings) end
  if kind == "string" then
    value = quoted(value)
  elseif kind == "number" then
    value = number_text(value, settings)
  elseif kind == "boolean" then
    value = value and "true" or "false"
  elseif value == nil or value == null then
    value = "null"
  else
    refuse(value, "type not supported")
  end
  out[count + 1] = value
  return count + 1
end

-- ---- the library

local CHOICES = {off = false, on = true, null = "null"}

-- Validates a new value for the setting `name`. All scripts share the settings, so an invalid one would break others.
local function choice(name, value)
  if type(value) == "boolean" then return value end
  local chosen = CHOICES[value]
  if chosen == nil or (chosen == "null" and name ~= "encode_invalid_numbers") then
    fail("bad argument #1 to '%s' (invalid option '%s')", name, tostring(value))
  end
  return chosen
end

local function integer(name, value, minimum, maximum, at)
  local number = tonumber(value)
  if not number then fail("bad argument #%d to '%s' (number expected, got %s)", at or 1, name, type(value)) end
  if not (number >= minimum and number < maximum + 1) then
    fail("bad argument #1 to '%s' (expected integer between %d and %d)", name, minimum, maximum)
  end
  return floor(number)
end

local INT_MAX = 2147483647
local INTEGERS = {encode_max_depth = INT_MAX, decode_max_depth = INT_MAX, encode_number_precision = 14} -- maximums

local function new()
  local settings = {
    sparse_convert = false, sparse_ratio = 2, sparse_safe = 10, encode_max_depth = 1000, decode_max_depth = 1000,
    encode_number_precision = 14, number_format = "%.14g", encode_invalid_numbers = false,
    decode_invalid_numbers = true, encode_keep_buffer = true,
  }
  local cjson = {null = null, _NAME = "cjson", _VERSION = "2.1.0", new = new}
  cjson.decode = function_of(function(...)
    local text = ...
    if select("#", ...) ~= 1 then fail("bad argument #1 to 'decode' (expected 1 argument)") end
    if type(text) == "number" then text = tostring(text) end
    if type(text) ~= "string" then fail("bad argument #1 to 'decode' (string expected, got %s)", type(text)) end
    if find(text, "^%z.") or find(text, "^.%z") then fail("JSON parser does not support UTF-16 or UTF-32") end
    local value, at = decode_value(text, skip(text, 1), 0, settings)
    at = skip(text, at)
    if at <= #text then unexpected("the end", text, at) end
    return value
  end)
  cjson.encode = function_of(function(...)
    if select("#", ...) ~= 1 then fail("bad argument #1 to 'encode' (expected 1 argument)") end
    local out = {}
    return concat(out, "", 1, encode_value((...), out, 0, 0, settings))
  end)
  cjson.encode_sparse_array = function_of(function(convert, ratio, safe)
    local name = "encode_sparse_array"
    if convert ~= nil then settings.sparse_convert = choice(name, convert) end
    if ratio ~= nil then settings.sparse_ratio = integer(name, ratio, 0, INT_MAX, 2) end
    if safe ~= nil then settings.sparse_safe = integer(name, safe, 0, INT_MAX, 3) end
    return settings.sparse_convert, settings.sparse_ratio, settings.sparse_safe
  end)
  for _, name in pairs{"encode_max_depth", "decode_max_depth", "encode_number_precision", "encode_invalid_numbers",
                       "decode_invalid_numbers", "encode_keep_buffer"} do
    local maximum = INTEGERS[name]
    cjson[name] = function_of(function(value)
      if value ~= nil then settings[name] = maximum and integer(name, value, 1, maximum) or choice(name, value) end
      settings.number_format = format("%%.%dg", settings.encode_number_precision)
      return settings[name]
    end)
  end
  return cjson
end

return new()
