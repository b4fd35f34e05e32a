"""Finds the documents at given positions of an order, without sorting the others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import CHUNK_ITEMS, Array, chunks, np, to_array, to_bitmap
from respkv.search.index.dictionary import Dictionary

_SAMPLE_ITEMS: Final = 128
_FEW_ITEMS: Final = 100


class Order(NamedTuple):
    """`values_of` takes ascending document numbers, and returns their numbers or strings to compare.

    NaN, None and an empty string of fixed width stand for no value, which is last in both directions.
    """

    values_of: Callable[[Array], Array]
    descending: bool = False


def first(numbers: Array, orders: Sequence[Order], count: int, keys: Dictionary, check: Check) -> Array:
    """The first `count` of the ascending `numbers`, which stay ascending. Each order decides the ties of those before
    it, and the keys decide the rest."""
    if count < len(numbers) <= _FEW_ITEMS and len(orders) == 1:
        return _first_of_few(numbers, orders[0], count, keys)
    while len(numbers) > count:
        found = []
        for tied in chunks(numbers, check, max(CHUNK_ITEMS, 4 * count)):
            wanted = count
            for order in orders:
                if len(tied) > wanted:
                    ahead, tied = _split(tied, order, wanted, check)
                    found += ahead
                    wanted -= sum(map(len, ahead))
            found.append(tied if len(tied) <= wanted else to_array(_first_keys(to_bitmap(tied), wanted, keys, check)))
        numbers = np.sort(np.concatenate(found))
    return numbers


def _first_of_few(numbers: Array, order: Order, count: int, keys: Dictionary) -> Array:
    """Sorting a short list takes less time than the numpy calls of a quickselect."""
    values = order.values_of(numbers)
    columns = keys.strings.items[numbers], values, _is_missing(values), numbers
    rows = sorted(zip(*[each.tolist() for each in columns], strict=True))
    present = [(value, number) for _, value, is_missing, number in rows if not is_missing]
    present.sort(key=itemgetter(0), reverse=order.descending)
    ordered = [number for _, number in present] + [number for _, _, is_missing, number in rows if is_missing]
    return np.array(sorted(ordered[:count]), np.intp)


def at_positions(
    numbers: BitMap, orders: Sequence[Order], positions: range, keys: Dictionary, check: Check
) -> list[int]:
    """Those of `numbers` that are at `positions` in the order of `first`. The list is in no particular order."""

    def head(among: BitMap, count: int) -> BitMap:
        if not count:
            return BitMap()
        if not orders:
            return _first_keys(among, count, keys, check)
        return to_bitmap(first(to_array(among), orders, count, keys, check))

    numbers = head(numbers, positions.stop)
    numbers = numbers - head(numbers, positions.start)
    if positions.step == 1 or not numbers:
        return list(numbers)
    by_key = keys.first(numbers, len(numbers), check)
    if not orders:
        return by_key[:: positions.step]
    ranks = np.zeros(keys.end)
    ranks[by_key] = np.arange(len(by_key))
    # Scores would otherwise be computed again for each halving.
    ascending = to_array(numbers)
    values = np.concatenate([orders[0].values_of(chunk) for chunk in chunks(ascending, check)])
    known = Order(lambda among: values[ascending.searchsorted(among)], orders[0].descending)
    return _every(ascending, [known, *orders[1:], Order(ranks.take)], positions.step, keys, check)


def _every(numbers: Array, orders: Sequence[Order], step: int, keys: Dictionary, check: Check) -> list[int]:
    """The first document, and each that is a multiple of `step` after it."""
    if len(numbers) <= step:
        return list(map(int, first(numbers, orders, 1, keys, check)))
    ahead = first(numbers, orders, max(1, len(numbers) // step // 2) * step, keys, check)
    behind = np.delete(numbers, numbers.searchsorted(ahead))
    return _every(ahead, orders, step, keys, check) + _every(behind, orders, step, keys, check)


def _first_keys(numbers: BitMap, count: int, keys: Dictionary, check: Check) -> BitMap:
    """Like `Dictionary.first`, but sorts only the last leaf that it needs."""
    found = BitMap()
    if count >= len(numbers):
        return numbers
    if count > _SAMPLE_ITEMS:
        for _, present in keys.postings.leaves_with(numbers, check):
            if len(present) >= count:
                numbers = present
                break
            found |= present
            count -= len(present)
    return found | BitMap(keys.first(numbers, count, check))


def _split(numbers: Array, order: Order, count: int, check: Check) -> tuple[list[Array], Array]:
    """Returns the documents whose value precedes the one at position `count`, and those that have that value.

    This is a quickselect with pivots from a sample, because `np.partition` sorts an array of objects completely.
    """
    values = order.values_of(numbers)
    if (is_missing := _is_missing(values)).any():
        missing, numbers, values = numbers[is_missing], numbers[~is_missing], values[~is_missing]
        if len(numbers) < count:
            return [numbers], missing
    ahead: list[Array] = []
    while True:
        check()
        stride = len(values) // _SAMPLE_ITEMS + 1
        sample = np.sort(values[::stride])[:: -1 if order.descending else 1]
        at = min(len(sample) - 1, (count - 1) // stride + (2 if stride > 1 else 0))
        pivot = sample[at : at + 1]  # as a scalar, a string would lose its trailing NULs
        is_kept = values > pivot if order.descending else values < pivot
        if (preceding := np.count_nonzero(is_kept)) < count:
            is_tied = values == pivot
            ahead.append(numbers[is_kept])
            count -= int(preceding + np.count_nonzero(is_tied))
            if count <= 0:
                return ahead, numbers[is_tied]
            ahead.append(numbers[is_tied])
            is_kept = ~(is_kept | is_tied)
        numbers, values = numbers[is_kept], values[is_kept]


def _is_missing(values: Array) -> Array:
    if values.dtype.kind == "f":
        return np.isnan(values)
    is_missing: Array = values == (None if values.dtype == object else b"")
    return is_missing
