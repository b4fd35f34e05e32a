-- The cjson library. Each instance has its own settings. `null` represents JSON's null.
--
-- On a large heap every function call runs the hook of prelude.lua, so the loops over items avoid calls.
local null, function_of, repeats = ...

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

-- Each pattern ends by capturing the position and the first character of the next token.
local NEXT = "[ \t\r\n]*()(.?)"
local TOKEN = "^" .. NEXT
local PLAIN_KEY = '^[ \t\r\n]*"([^"\\%z]*)":' .. NEXT
local PLAIN_STRING = '^"([^"\\%z]*)"' .. NEXT
local PLAIN_NUMBER = "^(-?%d+%.?%d*)" .. NEXT
local CLOSING = {["{"] = "}", ["["] = "]"}

-- Decodes any key and its colon. Its results are those of PLAIN_KEY.
local function decode_key(text, at)
  if byte(text, at) ~= 34 then unexpected("object key string", text, at) end
  local key, after = decode_string(text, at, "object key string")
  at = skip(text, after)
  if byte(text, at) ~= 58 then unexpected("colon", text, at) end
  return key, match(text, TOKEN, at + 1)
end

-- Decodes the object or array that ends with `closing`.
local function decode_table(text, at, depth, settings, closing)
  if depth > settings.decode_max_depth then fail("Found too many nested data structures (%d) at character %d", depth, at) end
  local result, count = {}, 0
  repeat
    count = count + 1
    local key, start, first, value, found
    if closing == "}" then key, start, first = match(text, PLAIN_KEY, at + 1) end
    if not key then
      key, start, first = count, match(text, TOKEN, at + 1)
      if count == 1 and first == closing then return result, start + 1 end
      if closing == "}" then key, start, first = decode_key(text, start) end
    end
    if first == '"' then
      value, at, found = match(text, PLAIN_STRING, start)
    elseif CLOSING[first] then
      value, at = decode_table(text, start, depth + 1, settings, CLOSING[first])
      at, found = match(text, TOKEN, at)
    elseif settings.decode_invalid_numbers then -- the pattern allows leading zeros
      value, at, found = match(text, PLAIN_NUMBER, start)
      value = (found == "," or found == closing) and value * 1
    end
    if not value then
      value, at = decode_value(text, start, settings)
      at, found = match(text, TOKEN, at)
    end
    result[key] = value
    if found == closing then return result, at + 1 end
  until found ~= ","
  unexpected(closing == "}" and "comma or object end" or "comma or array end", text, at)
end

-- Decodes a whole document, or a scalar in it.
function decode_value(text, at, settings)
  local first = sub(text, at, at)
  if first == '"' then return decode_string(text, at, "value") end
  if CLOSING[first] then return decode_table(text, at, 1, settings, CLOSING[first]) end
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

local SPECIAL = '[%c"\\/]'
local LONG_BYTES = 256 -- the text of a longer string is kept in `out`, in case that string is repeated
local SHALLOW_DEPTH = 4 -- a deeper table is marked in `out` while it is being encoded
local KEY_TEXTS_UNTIL = 10000 -- in pieces; limits the cache if the keys are all different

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
    items = items + 1
    if key ~= items and (type(key) ~= "number" or key < 1 or floor(key) ~= key) then return nil end
    if key > length then length = key end
  end
  if settings.sparse_ratio > 0 and length > items * settings.sparse_ratio and length > settings.sparse_safe then
    if not settings.sparse_convert then refuse(value, "excessively sparse array") end
    return nil
  end
  return length > 0 and length or nil
end

local function key_text(key, settings)
  local kind = type(key)
  if kind ~= "string" and kind ~= "number" then refuse(key, "table key must be a number or string") end
  return '"' .. (kind == "string" and gsub(key, SPECIAL, ESCAPES) or number_text(key, settings)) .. '":'
end

local encode_value

-- `key_texts` caches the results of `key_text`, because objects tend to have the same keys.
local function encode_table(value, out, count, depth, settings, key_texts)
  if depth > settings.encode_max_depth or out[value] then -- a cycle would end at that depth, but much later
    fail("Cannot serialise, excessive nesting (%d)", settings.encode_max_depth + 1)
  end
  if depth > SHALLOW_DEPTH then out[value] = true end
  local length, start = array_length(value, settings), count + 1
  if length then
    for i = 1, length do
      out[count + 1] = ","
      count = encode_value(value[i], out, count + 1, depth, settings, key_texts)
    end
  else
    for key, item in next, value do
      local text = key_texts[key]
      if not text then
        text = key_text(key, settings)
        -- 0 and -0 have different texts.
        if (count < KEY_TEXTS_UNTIL or #text > LONG_BYTES) and key ~= 0 then key_texts[key] = text end
      end
      out[count + 1] = ","
      out[count + 2] = text
      count = encode_value(item, out, count + 2, depth, settings, key_texts)
    end
    if count < start then count = start end
  end
  if depth > SHALLOW_DEPTH then out[value] = nil end
  out[start] = length and "[" or "{" -- replaces the first comma
  out[count + 1] = length and "]" or "}"
  return count + 1
end

local encode_nested = repeats.skipping(encode_table)

function encode_value(value, out, count, depth, settings, key_texts)
  local kind = type(value)
  if kind == "string" and #value > LONG_BYTES then
    out[value] = out[value] or '"' .. gsub(value, SPECIAL, ESCAPES) .. '"'
    value = out[value]
  elseif kind == "string" then
    value = '"' .. gsub(value, SPECIAL, ESCAPES) .. '"'
  elseif kind == "number" then -- Lua itself converts a finite number with 14 digits
    value = settings.encode_number_precision == 14 and value - value == 0 and value .. "" or number_text(value, settings)
  elseif kind == "table" then
    return encode_nested(value, out, count, depth + 1, settings, key_texts)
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
    local value, at = decode_value(text, skip(text, 1), settings)
    at = skip(text, at)
    if at <= #text then unexpected("the end", text, at) end
    return value
  end)
  cjson.encode = function_of(function(...)
    if select("#", ...) ~= 1 then fail("bad argument #1 to 'encode' (expected 1 argument)") end
    local out = {bytes_left = 0}
    local count = encode_value((...), out, 0, 0, settings, {})
    repeats.fill(out)
    return concat(out, "", 1, count)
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
