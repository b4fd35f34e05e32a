-- Interruptible versions of `string.find`, `match`, `gmatch` and `gsub`, built on Lua's own.
--
-- Lua's matcher cannot be interrupted, and each `.-` in a pattern can multiply its running time by the length of the
-- text. If a match could take more than `STEPS`, the pattern is tried one position at a time, with periodic calls to
-- `check`, which may abort the script. If even one position could take that long, the matcher in this file is used,
-- which is a hundred times slower.
local string, error, setmetatable, tonumber, tostring, type, unpack, concat, floor, check = ...
local find, match, gmatch, gsub, byte, char, sub =
  string.find, string.match, string.gmatch, string.gsub, string.byte, string.char, string.sub

local STEPS = 1e8 -- about a second
local BYTES = 1e9 -- the number of bytes that can be compared in about a second
local PATTERN_MAX = 500 -- longer patterns are not analyzed
local CACHED_MAX = 1000

-- ---- safe text lengths

-- Caches two maximum text lengths per pattern: for a whole search by Lua's matcher, and for a match at one position.
local limits_cache, cached_count = {}, 0

-- Returns the longest safe text. Each of `loops` multiplies the worst case by the length, each of `options` by two.
local function length_for(loops, options, pattern)
  local ways = STEPS / (1 + #pattern / 50) / 2 ^ options
  if ways <= 1 then return -1 end
  if loops == 0 then return 1 / 0 end
  -- A text of length n can be divided among the loops in at most (n + (loops + 1) / 2) ^ loops / loops! ways.
  local length = ways ^ (1 / loops)
  for i = 2, loops do length = length * i ^ (1 / loops) end
  return length - (loops + 1) / 2
end

-- Lua's matching recurses for each item of a pattern, so a long one can overflow the C stack even on an empty text.
local NEVER = {-1, -1}

local function measure(pattern)
  if #pattern > PATTERN_MAX then return NEVER end
  if cached_count == CACHED_MAX then limits_cache, cached_count = {}, 0 end
  local items = gsub(gsub(gsub(pattern, "%%b..", "*"), "%%%d", "*"), "%%.", "x")
  items = gsub(items, "%[%^?%]?[^%]]*%]", "x")
  local _, loops = gsub(items, "[*+%-]", "")
  local _, options = gsub(items, "%?", "")
  local starts = byte(pattern) == 94 and 0 or 1
  local limits = {length_for(loops + starts, options, pattern), length_for(loops, options, pattern)}
  limits_cache[pattern], cached_count = limits, cached_count + 1
  return limits
end

-- ---- matching

local sets, set_count = {}, 0 -- a lazily filled membership table for each class, such as `%a` or `[^x]`

local function set_of(class)
  local set = sets[class]
  if not set then
    set = setmetatable({}, {__index = function(t, c)
      local is_in = c ~= nil and find(char(c), "^" .. class) ~= nil
      if c then t[c] = is_in end
      return is_in
    end})
    if set_count == CACHED_MAX then sets, set_count = {}, 0 end
    sets[class], set_count = set, set_count + 1
  end
  return set
end

local function class_end(p, at) -- returns the end of the class that starts at `at`
  local c = byte(p, at)
  if c == 37 then
    if at == #p then error("malformed pattern (ends with '%')", 0) end
    return at + 1
  elseif c == 91 then
    at = at + 1
    if byte(p, at) == 94 then at = at + 1 end
    repeat
      if at > #p then error("malformed pattern (missing ']')", 0) end
      if byte(p, at) == 37 then at = at + 1 end
      at = at + 1
    until byte(p, at) == 93
  end
  return at
end

-- Parses a pattern into items {kind, class or other content}. The kinds are `(`, `)`, `$`, `b`, `f`, `%` for a back
-- reference, and the quantifiers of a class: `1`, `?`, `*`, `+`, `-`.
local function parse(p)
  local items, at = {}, 1
  while at <= #p do
    local c, after = sub(p, at, at), sub(p, at + 1, at + 1)
    if c == "(" then
      local is_position = after == ")"
      items[#items + 1] = {"(", is_position}
      at = at + (is_position and 2 or 1)
    elseif c == ")" then
      items[#items + 1] = {")"}
      at = at + 1
    elseif c == "$" and at == #p then
      items[#items + 1] = {"$"}
      at = at + 1
    elseif c == "%" and after == "b" then
      if at + 3 > #p then error("unbalanced pattern", 0) end
      items[#items + 1] = {"b", byte(p, at + 2), byte(p, at + 3)}
      at = at + 4
    elseif c == "%" and after == "f" then
      if byte(p, at + 2) ~= 91 then error("missing '[' after '%f' in pattern", 0) end
      local last = class_end(p, at + 2)
      items[#items + 1] = {"f", set_of(sub(p, at + 2, last))}
      at = last + 1
    elseif c == "%" and find(after, "^%d") then
      items[#items + 1] = {"%", tonumber(after)}
      at = at + 2
    else
      local last = class_end(p, at)
      local class, times = sub(p, at, last), sub(p, last + 1, last + 1)
      if class == "^" or class == "$" or class == "]" then class = "%" .. class end
      local is_suffix = times == "*" or times == "+" or times == "-" or times == "?"
      items[#items + 1] = {is_suffix and times or "1", set_of(class)}
      at = last + (is_suffix and 2 or 1)
    end
  end
  return items
end

-- Returns a function that matches the pattern at one position of a text and returns the same results as `find`.
local function matcher(p)
  local items = parse(p)
  local s, starts, ends, level -- in `ends`, -1 is an open capture and -2 a position capture

  local function try(m, at)
    while true do
      local item = items[m]
      if not item then return at end
      local kind, set = item[1], item[2]
      if kind == "1" then
        if not set[byte(s, at)] then return nil end
        m, at = m + 1, at + 1
      elseif kind == "*" or kind == "+" then
        local last = at
        while set[byte(s, last)] do last = last + 1 end
        for next = last, kind == "+" and at + 1 or at, -1 do
          local found = try(m + 1, next)
          if found then return found end
        end
        return nil
      elseif kind == "-" then
        while true do
          local found = try(m + 1, at)
          if found then return found end
          if not set[byte(s, at)] then return nil end
          at = at + 1
        end
      elseif kind == "?" then
        local found = set[byte(s, at)] and try(m + 1, at + 1)
        if found then return found end
        m = m + 1
      elseif kind == "(" then
        if level == 32 then error("too many captures", 0) end
        level = level + 1
        starts[level], ends[level] = at, set and -2 or -1
        local found = try(m + 1, at)
        if not found then level = level - 1 end
        return found
      elseif kind == ")" then
        local open = level
        while open > 0 and ends[open] ~= -1 do open = open - 1 end
        if open == 0 then error("invalid pattern capture", 0) end
        ends[open] = at - 1
        local found = try(m + 1, at)
        if not found then ends[open] = -1 end
        return found
      elseif kind == "$" then
        return at > #s and at or nil
      elseif kind == "b" then
        if byte(s, at) ~= set then return nil end
        local depth, last = 1, at + 1
        while depth > 0 do
          local c = byte(s, last)
          if not c then return nil end
          if c == item[3] then depth = depth - 1 elseif c == set then depth = depth + 1 end
          last = last + 1
        end
        m, at = m + 1, last
      elseif kind == "f" then
        if set[byte(s, at - 1) or 0] or not set[byte(s, at) or 0] then return nil end
        m = m + 1
      else
        if set == 0 or set > level or ends[set] == -1 then error("invalid capture index", 0) end
        if ends[set] == -2 then return nil end
        local captured = sub(s, starts[set], ends[set])
        if sub(s, at, at + #captured - 1) ~= captured then return nil end
        m, at = m + 1, at + #captured
      end
    end
  end

  return function(text, at)
    s, starts, ends, level = text, {}, {}, 0
    local last = try(1, at)
    if not last then return nil end
    local captures = {}
    for i = 1, level do
      if ends[i] == -1 then error("unfinished capture", 0) end
      captures[i] = ends[i] == -2 and starts[i] or sub(s, starts[i], ends[i])
    end
    return at, last - 1, unpack(captures, 1, level)
  end
end

-- ---- the replacement functions

-- Returns a function that matches the unanchored pattern `p` at one position, with the same results as `find`.
local function at_position(s, p, limits)
  if #s > limits[2] then return matcher(p) end
  p = "^" .. p
  local unchecked, unchecked_max = 0, floor(limits[2] / #s) -- this many attempts take at most a second
  return function(text, at)
    unchecked = unchecked + 1
    if unchecked >= unchecked_max then
      check()
      unchecked = 0
    end
    return find(text, p, at)
  end
end

local function start_position(s, first)
  first = tonumber(first) or 1
  if first < 0 then first = #s + first + 1 end
  return first < 1 and 1 or first > #s and #s + 1 or first
end

local function is_short(s, p)
  return type(s) ~= "string" or type(p) ~= "string" or #s <= (limits_cache[p] or measure(p))[1]
end

-- Searches for a literal string in chunks, calling `check` between them.
local function find_plain(s, text, first)
  first = start_position(s, first)
  local step = floor(BYTES / #text) + 1
  for at = first, #s, step do
    if at > first then check() end
    local found = find(sub(s, at, at + step + #text - 2), text, 1, true)
    if found then return at + found - 1, at + found + #text - 2 end
  end
  return nil
end

local function search(s, p, first)
  first = start_position(s, first)
  local last = #s + 1
  if byte(p) == 94 then p, last = sub(p, 2), first end
  local try = at_position(s, p, limits_cache[p] or measure(p))
  for at = first, last do
    local found = {try(s, at)}
    if found[1] then return found end
  end
  return {}
end

local function captured(s, found) -- converts the results of `find` to those of `match`
  if found[3] == nil then return found[1] and sub(s, found[1], found[2]) or nil end
  return unpack(found, 3)
end

local function replacement(s, found, with)
  local kind, whole = type(with), sub(s, found[1], found[2])
  local new
  if kind == "function" then
    new = with(captured(s, found))
  elseif kind == "table" then
    new = with[(captured(s, found))]
  else
    return (gsub(with, "%%(.)", function(c)
      if not find(c, "%d") then return c end
      if c == "0" or (c == "1" and found[3] == nil) then return whole end
      local capture = found[2 + tonumber(c)]
      if capture == nil then error("invalid capture index", 0) end
      return tostring(capture)
    end))
  end
  if not new then return whole end
  if type(new) ~= "string" and type(new) ~= "number" then
    error("invalid replacement value (a " .. type(new) .. ")", 0)
  end
  return new
end

return {
  find = function(s, p, first, plain)
    if type(s) == "number" then s = tostring(s) end
    local is_long = type(s) == "string" and type(p) == "string" and #p > PATTERN_MAX
    if is_long and (plain or not find(p, "[%^$*+?.(%[%%%-]")) then return find_plain(s, p, first) end
    if plain or is_short(s, p) then return find(s, p, first, plain) end
    local found = search(s, p, first)
    if not found[1] then return nil end
    return unpack(found)
  end,
  match = function(s, p, first)
    if type(s) == "number" then s = tostring(s) end
    if is_short(s, p) then return match(s, p, first) end
    return captured(s, search(s, p, first))
  end,
  gmatch = function(s, p)
    if type(s) == "number" then s = tostring(s) end
    if is_short(s, p) then return gmatch(s, p) end
    if byte(p) == 94 then p = "%" .. p end
    local try, next = at_position(s, p, limits_cache[p] or measure(p)), 1
    return function()
      for at = next, #s + 1 do
        local found = {try(s, at)}
        if found[1] then
          next = found[2] < at and at + 1 or found[2] + 1
          return captured(s, found)
        end
      end
      next = #s + 2
    end
  end,
  gsub = function(s, p, with, count_max)
    if type(s) == "number" then s = tostring(s) end
    local kind = type(with)
    local is_possible = kind == "string" or kind == "number" or kind == "function" or kind == "table"
    if not is_possible or is_short(s, p) then return gsub(s, p, with, count_max) end
    count_max = tonumber(count_max) or #s + 1
    local is_anchored = byte(p) == 94
    if is_anchored then p = sub(p, 2) end
    local try, out, at, count = at_position(s, p, limits_cache[p] or measure(p)), {}, 1, 0
    while count < count_max do
      local found = {try(s, at)}
      if found[1] then
        count = count + 1
        out[#out + 1] = replacement(s, found, with)
      end
      if found[1] and found[2] >= at then
        at = found[2] + 1
      elseif at <= #s then
        out[#out + 1] = sub(s, at, at)
        at = at + 1
      else
        break
      end
      if is_anchored then break end
    end
    out[#out + 1] = sub(s, at)
    return concat(out), count
  end,
}
