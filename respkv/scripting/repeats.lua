-- Keeps an encoder from expanding a table again for each reference to it. A table that contains itself twice expands
-- exponentially, and would take minutes to reach a limit.
--
-- An encoder appends to the array `out`, which holds `count` items, and may count `out.bytes_left` down. A repeat only
-- leaves a gap there, and is filled in once the whole result is known to fit.
local limit_bytes = ...

local ITEMS_MAX = limit_bytes / 32 -- an item takes 16 bytes, and an array grows by doubling
local REMEMBERED_ITEMS_MIN = 64 -- so that ordinary results need no further memory

local repeats = {TOO_LARGE = {}}

-- Wraps `encode`, which appends a table at a depth and returns the new count. The wrapper passes `settings` and `texts`
-- on, and raises TOO_LARGE or a lack of memory.
function repeats.skipping(encode)
  return function(t, out, count, depth, settings, texts)
    local firsts, bytes_left = out.firsts, out.bytes_left
    local first = firsts and firsts[t] and firsts[t][depth] -- encoders cut off at some depth
    if first then
      out.bytes_left, out.gaps[#out.gaps + 1] = bytes_left - first.bytes, {at = count, first = first}
      if out.bytes_left < 0 then error(repeats.TOO_LARGE) end
      if count + first.items > ITEMS_MAX then error("not enough memory", 0) end
      return count + first.items
    end
    local last = encode(t, out, count, depth, settings, texts)
    if last - count >= REMEMBERED_ITEMS_MIN then
      if not out.firsts then out.firsts, out.gaps = {}, {} end
      out.firsts[t] = out.firsts[t] or {}
      out.firsts[t][depth] = {at = count, items = last - count, bytes = bytes_left - out.bytes_left}
    end
    return last
  end
end

-- Fills the gaps. A gap's source can only contain earlier ones.
function repeats.fill(out)
  for number = 1, out.gaps and #out.gaps or 0 do
    local gap = out.gaps[number]
    local at, from = gap.at, gap.first.at
    for i = 1, gap.first.items do out[at + i] = out[from + i] end
  end
end

return repeats
