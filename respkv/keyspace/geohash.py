"""Encodes positions on Earth as 52-bit geohashes, as Redis does, so that nearby points tend to have close values.

A geohash interleaves 26 bits each of longitude and latitude, starting with the highest bit of the longitude. Its first
2n bits identify one of the 4**n equal cells of the grid at *geohash level* n, whose columns divide the longitudes and
whose rows divide the latitudes. Latitudes are limited to 85.05 degrees, as in the Web Mercator projection. A geohash is
stored as the score of a sorted set member.
"""

from __future__ import annotations

import struct
from binascii import unhexlify
from collections.abc import Iterable
from math import asin, atan2, cos, fabs, floor, hypot, isinf, isqrt, pi, sin, sqrt
from typing import Any, Final, NamedTuple, Protocol

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878
EARTH_RADIUS_M: Final = 6372797.560856
_HALF_EQUATOR_M: Final = 20037726.37
_RADIAN: Final = pi / 180.0
_LEVELS: Final = 26
_WORD: Final = (1 << 64) - 1
_SIZE: Final = 1 << _LEVELS  # the number of columns, and of rows, in the finest grid
_COLUMN_DEGREES: Final = 2 * LONGITUDE_MAX / _SIZE  # its multiples are exact, unlike those of a row's height
_CELLS_ACROSS: Final = 4
_ALPHABET: Final = "0123456789bcdefghjkmnpqrstuvwxyz"
_LETTER_PAIRS: Final = [(first + second).encode() for first in _ALPHABET for second in _ALPHABET]
_SPREAD: Final = [int(f"{number:b}", 4) for number in range(512)]
# For each byte of a geohash, its four bits of the column, and of the row, as a hexadecimal digit.
_COLUMN_DIGITS: Final = b"".join(b"%x" % int(f"{byte:08b}"[::2], 2) for byte in range(256))
_ROW_DIGITS: Final = b"".join(b"%x" % int(f"{byte:08b}"[1::2], 2) for byte in range(256))

Degrees = tuple[float, float]
"""A longitude and a latitude. Searches use it for members, because a plain tuple is much cheaper than a `Point`."""
Window = tuple[int, int, int, int]
"""A rectangle in the finest grid: its western column, southern row, eastern column and northern row."""
_WHOLE_MAP: Final = 0, 0, _SIZE << 2, _SIZE << 2  # a point on the map's edge is in a cell beyond it


class Point(NamedTuple):
    """A position on Earth, in degrees."""

    longitude: float
    latitude: float


class Shape(Protocol):
    """The area that a search covers around its centre. Lengths are in metres."""

    @property
    def reach(self) -> tuple[float, float, float]:
        """The maximum distance in metres from the centre to the shape's edge: east-west, north-south and overall."""

    def distance(self, center: Degrees, point: Degrees) -> float | None:
        """Returns the distance from `center` to `point`, or None if the point is outside the shape."""

    def widened(self, margin: float) -> Shape:
        """Returns a shape that contains at least every point within `margin` metres of this one."""


class Circle(NamedTuple):
    radius: float

    @property
    def reach(self) -> tuple[float, float, float]:
        return self.radius, self.radius, self.radius

    def distance(self, center: Degrees, point: Degrees) -> float | None:
        found = distance(center, point)
        return found if found <= self.radius else None

    def widened(self, margin: float) -> Shape:
        return Circle(self.radius + margin)


class Box(NamedTuple):
    width: float
    height: float

    @property
    def reach(self) -> tuple[float, float, float]:
        return self.width / 2, self.height / 2, hypot(self.width / 2, self.height / 2)

    def distance(self, center: Degrees, point: Degrees) -> float | None:
        longitude, latitude = point
        if _north(center[1], latitude) > self.height / 2:
            return None
        # The way along the parallel is never shorter than the great circle, and cheaper to compute.
        along = fabs(longitude - center[0]) * cos(latitude * _RADIAN) * (EARTH_RADIUS_M * _RADIAN)
        if along + 1 > self.width / 2 and distance(point, (center[0], latitude)) > self.width / 2:
            return None
        return distance(center, point)

    def widened(self, margin: float) -> Shape:
        # The width is measured between a point and the central meridian at its latitude, and both ends move.
        return Box(self.width + 4 * margin, self.height + 2 * margin)


class Polygon(NamedTuple):
    """A polygon with at least three corners. No side may cross the 180th meridian."""

    corners: tuple[Point, ...]

    @property
    def center(self) -> Point:
        """The centroid of the corners, projected onto the sphere."""
        x = sum(cos(each.latitude * _RADIAN) * cos(each.longitude * _RADIAN) for each in self.corners)
        y = sum(cos(each.latitude * _RADIAN) * sin(each.longitude * _RADIAN) for each in self.corners)
        z = sum(sin(each.latitude * _RADIAN) for each in self.corners)
        return Point(atan2(y, x) / _RADIAN, atan2(z, hypot(x, y)) / _RADIAN)

    @property
    def reach(self) -> tuple[float, float, float]:
        center = self.center
        east = max(_north(center.longitude, each.longitude) for each in self.corners)
        north = max(_north(center.latitude, each.latitude) for each in self.corners)
        return east, north, hypot(east, north)

    def distance(self, center: Degrees, point: Degrees) -> float | None:
        return distance(center, point) if self._contains(point) else None

    def widened(self, margin: float) -> Shape:
        east, north, _ = self.reach
        return Circle(east + north + margin)

    def _contains(self, point: Degrees) -> bool:
        """Whether the polygon contains `point`: a ray to the east crosses an odd number of sides."""
        inside, (longitude, latitude) = False, point
        for one, other in zip(self.corners, (self.corners[-1], *self.corners), strict=False):
            if (one.latitude > latitude) != (other.latitude > latitude):
                up = (latitude - one.latitude) / (other.latitude - one.latitude)
                if longitude < one.longitude + up * (other.longitude - one.longitude):
                    inside = not inside
        return inside


def _north(latitude: float, other_latitude: float) -> float:
    return EARTH_RADIUS_M * fabs(other_latitude * _RADIAN - latitude * _RADIAN)


def distance(one: Degrees, other: Degrees) -> float:
    """Returns the great-circle distance in metres, by the haversine formula."""
    east = sin((other[0] * _RADIAN - one[0] * _RADIAN) * 0.5)
    if east == 0.0:
        return _north(one[1], other[1])
    latitude, other_latitude = one[1] * _RADIAN, other[1] * _RADIAN
    north = sin((other_latitude - latitude) * 0.5)
    return 2.0 * EARTH_RADIUS_M * asin(sqrt(north * north + cos(latitude) * cos(other_latitude) * east * east))


# --- encoding ---


def _spread(number: int) -> int:
    """Inserts a zero bit before each bit of `number`, which has at most 27."""
    return _SPREAD[number & 511] | _SPREAD[number >> 9 & 511] << 18 | _SPREAD[number >> 18] << 36


def _interleave(column: int, row: int) -> int:
    return _spread(column) << 1 | _spread(row)


def cells_of(scores: Iterable[float]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Returns the columns and the rows that `scores`, from 0 up to 2**64, encode. It inverts `_interleave`."""
    numbers = list(map(floor, scores))
    data, halves = struct.pack(f">{len(numbers)}Q", *numbers), f">{len(numbers)}L"
    columns = struct.unpack(halves, unhexlify(data.translate(_COLUMN_DIGITS)))
    return columns, struct.unpack(halves, unhexlify(data.translate(_ROW_DIGITS)))


def _cell(point: Degrees, levels: int, latitude_max: float = LATITUDE_MAX) -> tuple[int, int]:
    """Returns the column (from the west) and row (from the south) of `point` in a grid of 2**levels by 2**levels."""
    east = (point[0] + LONGITUDE_MAX) / (2 * LONGITUDE_MAX)
    north = (point[1] + latitude_max) / (2 * latitude_max)
    return int(east * (1 << levels)), int(north * (1 << levels))


def _border(number: int, levels: int, end: float) -> float:
    """Returns the coordinate at which column or row `number` of 2**levels begins, on an axis from `-end` to `end`."""
    return -end + number / (1 << levels) * (2 * end)


def cell_of(point: Degrees) -> tuple[int, int]:
    """Returns the column and row of `point` in the finest grid."""
    return _cell(point, _LEVELS)


def middle(number: Any, end: float) -> Any:
    """Returns the coordinate of the middle of a column or row of the finest grid. It takes a number or an array."""
    step = end * (2 / _SIZE)  # rounds as `_border` does
    return ((number * step - end) + ((number + 1) * step - end)) * 0.5


def score_of(point: Degrees) -> int:
    return _interleave(*_cell(point, _LEVELS))


def point_at(column: int, row: int) -> Degrees:
    """Returns the centre of a cell of the finest grid. A cell beyond the map counts as on its edge."""
    return (
        (column + 0.5) * _COLUMN_DEGREES - LONGITUDE_MAX if column < _SIZE else LONGITUDE_MAX,
        middle(row, LATITUDE_MAX) if row < _SIZE else LATITUDE_MAX,
    )


def degrees_of(score: float) -> Degrees:
    """Returns the centre of the cell that `score` encodes. Every score decodes to some point."""
    data = (0 if isinf(score) else int(score) & _WORD).to_bytes(8)
    return point_at(int(data.translate(_COLUMN_DIGITS), 16), int(data.translate(_ROW_DIGITS), 16))


def point_of(score: float) -> Point:
    return Point(*degrees_of(score))


def text_of(point: Degrees) -> bytes:
    """Returns the standard geohash string of `point`, whose latitudes extend to 90 degrees instead of 85.05.

    As in Redis, the last of its 11 characters is always 0, because a score has too few bits for it.
    """
    high, low = divmod(_interleave(*_cell(point, _LEVELS, 90.0)) >> 2, 1 << 30)  # small integers are faster
    pairs = _LETTER_PAIRS
    first = pairs[high >> 10 & 1023] + pairs[high & 1023]
    return first + pairs[low >> 20] + pairs[low >> 10 & 1023] + pairs[low & 1023] + b"0"


# --- searches ---


def _levels(center: Point, reach: float) -> int:
    """Estimates the finest grid level at which a 3x3 block of cells covers `reach` metres around `center`."""
    levels = -1
    while levels < _LEVELS + 2 and reach < _HALF_EQUATOR_M:
        reach *= 2
        levels += 1
    latitude = abs(center.latitude)
    return min(max(levels - (latitude > 66) - (latitude > 80), 1), _LEVELS)


def ranges(center: Point, shape: Shape) -> list[tuple[int, int]]:
    """Returns the half-open score ranges of up to nine cells that cover `shape`, starting with the centre cell."""
    reach_east, reach_north, reach = shape.reach
    height = reach_north / EARTH_RADIUS_M / _RADIAN
    farthest = abs(center.latitude) + height
    width = reach_east / EARTH_RADIUS_M / cos(farthest * _RADIAN) / _RADIAN if farthest < 90 else LONGITUDE_MAX
    levels = _levels(center, reach)
    column, row = _cell(center, levels)
    if levels > 1 and not (
        _neighbours_cover(column, levels, LONGITUDE_MAX, center.longitude, width)
        and _neighbours_cover(row, levels, LATITUDE_MAX, center.latitude, height)
    ):
        levels -= 1
        column, row = _cell(center, levels)
    east, west = _needed_neighbours(column, levels, LONGITUDE_MAX, center.longitude, width)
    north, south = _needed_neighbours(row, levels, LATITUDE_MAX, center.latitude, height)
    cells = (
        (column, row), (column, north), (column, south), (east, row), (west, row), (east, north), (west, north),
        (east, south), (west, south),
    )  # fmt: skip
    found = dict.fromkeys(_interleave(x, y) for x, y in cells if x is not None and y is not None)
    shift = 2 * (_LEVELS - levels)
    return [(number << shift, number + 1 << shift) for number in found]


def window_of(center: Point, shape: Shape) -> Window:
    """Returns a window that contains every point of `shape`. It is the whole map if the shape reaches an edge."""
    reach_east, reach_north, _ = shape.reach
    height = (reach_north + 1) / EARTH_RADIUS_M / _RADIAN  # the extra metre covers rounding errors
    farthest, half_angle = abs(center.latitude) + height, (reach_east + 1) / EARTH_RADIUS_M / 2
    if farthest >= LATITUDE_MAX or (sine := half_angle / cos(farthest * _RADIAN)) >= 1:
        return _WHOLE_MAP
    if abs(center.longitude) + (width := 2 * asin(sine) / _RADIAN) >= LONGITUDE_MAX:
        return _WHOLE_MAP
    south_west = cell_of((center.longitude - width, center.latitude - height))
    return south_west + cell_of((center.longitude + width, center.latitude + height))


def narrowed(score_ranges: list[tuple[int, int]], window: Window) -> list[tuple[int, int]]:
    """Returns parts of `score_ranges`, in the same order, that keep all their points in `window`. It covers the window
    with a square of at most `_CELLS_ACROSS` cells on each side."""
    west, south, east, north = window
    shift = (max(east - west, north - south) // (_CELLS_ACROSS - 1)).bit_length()
    columns = [_spread(column) << 1 for column in range(west >> shift, (east >> shift) + 1)]
    rows = [_spread(row) for row in range(south >> shift, (north >> shift) + 1)]
    starts = {(column | row) << 2 * shift for column in columns for row in rows}
    stops = {start + (1 << 2 * shift) for start in starts}
    joined = list(zip(sorted(starts - stops), sorted(stops - starts), strict=True))
    return [
        (max(first, start), min(end, stop))
        for first, end in score_ranges
        for start, stop in joined
        if start < end and first < stop
    ]


def enclosing_circle(first: int, end: int) -> tuple[Point, float]:
    """Returns the centre and radius of a circle around the cell whose half-open score range is `first` to `end`.
    No point of the cell is on the circle's edge."""
    center = point_of(end - (end - first + 3) // 4)  # the last quarter begins at the middle of the cell
    share = isqrt(end - first) / (1 << _LEVELS)
    half_height = share * LATITUDE_MAX
    half_width = share * LONGITUDE_MAX * cos(max(0.0, abs(center.latitude) - half_height) * _RADIAN)
    return center, EARTH_RADIUS_M * _RADIAN * hypot(half_width, half_height) + 1  # a metre for rounding errors


def _neighbours_cover(number: int, levels: int, end: float, middle: float, reach: float) -> bool:
    """Whether column or row `number` and its two neighbours cover everything within `reach` degrees of `middle`.

    The axis runs from `-end` to `end` degrees and has 2**levels columns or rows. `middle` is the coordinate of the
    search's centre on it.
    """
    size = 1 << levels
    first, last = (number - 1) % size, (number + 1) % size
    return _border(first, levels, end) <= middle - reach and _border(last + 1, levels, end) >= middle + reach


def _needed_neighbours(
    number: int, levels: int, end: float, middle: float, reach: float
) -> tuple[int | None, int | None]:
    """Returns the columns or rows after and before `number`, each None if it is beyond `reach` degrees of `middle`.

    The parameters are those of `_neighbours_cover`.
    """
    size = 1 << levels
    following, previous = (number + 1) % size, (number - 1) % size
    if levels == 1:
        return following, previous
    return (
        following if _border(number + 1, levels, end) <= middle + reach else None,
        previous if _border(number, levels, end) >= middle - reach else None,
    )
