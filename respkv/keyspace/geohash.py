"""Encodes positions on Earth as 52-bit geohashes, as Redis does, so that nearby points tend to have close values.

A geohash interleaves 26 bits each of longitude and latitude, starting with the highest bit of the longitude. Its first
2n bits identify one of the 4**n equal cells of the grid at *geohash level* n, whose columns divide the longitudes and
whose rows divide the latitudes. Latitudes are limited to 85.05 degrees, as in the Web Mercator projection. A geohash is
stored as the score of a sorted set member.
"""

from __future__ import annotations

from math import asin, atan2, cos, fabs, hypot, isinf, isqrt, pi, sin, sqrt
from typing import Any, Final, NamedTuple, Protocol

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878
EARTH_RADIUS_M: Final = 6372797.560856
_HALF_EQUATOR_M: Final = 20037726.37
_RADIAN: Final = pi / 180.0
_LEVELS: Final = 26
_WORD: Final = (1 << 64) - 1
_ALPHABET: Final = "0123456789bcdefghjkmnpqrstuvwxyz"
# The shifts and masks that interleave bits, for two 64-bit words at once: latitude in the low word, longitude in the
# high word.
_SPREAD: Final = tuple(
    (shift, mask | mask << 64)
    for shift, mask in (
        (0, 0x00000000FFFFFFFF), (16, 0x0000FFFF0000FFFF), (8, 0x00FF00FF00FF00FF), (4, 0x0F0F0F0F0F0F0F0F),
        (2, 0x3333333333333333), (1, 0x5555555555555555),
    )
)  # fmt: skip
_GATHER: Final = tuple((_SPREAD[at][0], _SPREAD[at - 1][1]) for at in range(5, 0, -1))


class Point(NamedTuple):
    """A position on Earth, in degrees."""

    longitude: float
    latitude: float


class Shape(Protocol):
    """The area that a search covers around its centre. Lengths are in metres."""

    @property
    def reach(self) -> tuple[float, float, float]:
        """The maximum distance in metres from the centre to the shape's edge: east-west, north-south and overall."""

    def distance(self, center: Point, point: Point) -> float | None:
        """Returns the distance from `center` to `point`, or None if the point is outside the shape."""

    def widened(self, margin: float) -> Shape:
        """Returns a shape that contains at least every point within `margin` metres of this one."""


class Circle(NamedTuple):
    radius: float

    @property
    def reach(self) -> tuple[float, float, float]:
        return self.radius, self.radius, self.radius

    def distance(self, center: Point, point: Point) -> float | None:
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

    def distance(self, center: Point, point: Point) -> float | None:
        if _north(center, point) > self.height / 2:
            return None
        if distance(point, Point(center.longitude, point.latitude)) > self.width / 2:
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
        east = max(_north(Point(0, center.longitude), Point(0, each.longitude)) for each in self.corners)
        north = max(_north(center, each) for each in self.corners)
        return east, north, hypot(east, north)

    def distance(self, center: Point, point: Point) -> float | None:
        return distance(center, point) if self._contains(point) else None

    def widened(self, margin: float) -> Shape:
        east, north, _ = self.reach
        return Circle(east + north + margin)

    def _contains(self, point: Point) -> bool:
        """Whether the polygon contains `point`: a ray to the east crosses an odd number of sides."""
        inside = False
        for one, other in zip(self.corners, (self.corners[-1], *self.corners), strict=False):
            if (one.latitude > point.latitude) != (other.latitude > point.latitude):
                up = (point.latitude - one.latitude) / (other.latitude - one.latitude)
                if point.longitude < one.longitude + up * (other.longitude - one.longitude):
                    inside = not inside
        return inside


def _north(one: Point, other: Point) -> float:
    return EARTH_RADIUS_M * fabs(other.latitude * _RADIAN - one.latitude * _RADIAN)


def distance(one: Point, other: Point) -> float:
    """Returns the great-circle distance in metres, by the haversine formula."""
    east = sin((other.longitude * _RADIAN - one.longitude * _RADIAN) / 2)
    if east == 0.0:
        return _north(one, other)
    latitude, other_latitude = one.latitude * _RADIAN, other.latitude * _RADIAN
    north = sin((other_latitude - latitude) / 2)
    return 2.0 * EARTH_RADIUS_M * asin(sqrt(north * north + cos(latitude) * cos(other_latitude) * east * east))


# --- encoding ---


def _interleave(column: int, row: int) -> int:
    both = row | column << 64
    for shift, mask in _SPREAD:
        both = (both | both << shift) & mask
    return (both | both >> 63) & _WORD


def _deinterleave(number: int) -> tuple[int, int]:
    """Splits a geohash into its column and row. This is the inverse of `_interleave`."""
    both = (number | number >> 1 << 64) & _SPREAD[-1][1]
    for shift, mask in _GATHER:
        both = (both | both >> shift) & mask
    return both >> 64, both & _WORD


def _cell(point: Point, levels: int, latitude_max: float = LATITUDE_MAX) -> tuple[int, int]:
    """Returns the column (from the west) and row (from the south) of `point` in a grid of 2**levels by 2**levels."""
    east = (point.longitude + LONGITUDE_MAX) / (2 * LONGITUDE_MAX)
    north = (point.latitude + latitude_max) / (2 * latitude_max)
    return int(east * (1 << levels)), int(north * (1 << levels))


def _border(number: int, levels: int, end: float) -> float:
    """Returns the coordinate at which column or row `number` of 2**levels begins, on an axis from `-end` to `end`."""
    return -end + number / (1 << levels) * (2 * end)


def cell_of(point: Point) -> tuple[int, int]:
    """Returns the column and row of `point` in the finest grid."""
    return _cell(point, _LEVELS)


def middle(number: Any, end: float) -> Any:
    """Returns the coordinate of the middle of a column or row of the finest grid. It takes a number or an array."""
    return (_border(number, _LEVELS, end) + _border(number + 1, _LEVELS, end)) / 2


def score_of(point: Point) -> int:
    return _interleave(*_cell(point, _LEVELS))


def point_of(score: float) -> Point:
    """Returns the centre of the cell that `score` encodes. Every score decodes to some point."""
    column, row = _deinterleave(0 if isinf(score) else int(score) & _WORD)
    return Point(min(middle(column, LONGITUDE_MAX), LONGITUDE_MAX), min(middle(row, LATITUDE_MAX), LATITUDE_MAX))


def text_of(score: float) -> str:
    """Converts `score` to a standard geohash string, whose latitudes extend to 90 degrees instead of 85.05.

    As in Redis, the last of its 11 characters is always 0, because a score has too few bits for it.
    """
    number = _interleave(*_cell(point_of(score), _LEVELS, 90.0))
    return "".join(_ALPHABET[number >> shift & 31] for shift in range(47, 0, -5)) + "0"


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


def narrowed(score_ranges: list[tuple[int, int]], center: Point, radius: float) -> list[tuple[int, int]]:
    """Returns parts of `score_ranges`, in the same order, that keep all their points within `radius` metres of
    `center`. It uses up to 16 cells, and leaves the ranges whole at the edges of the map."""
    height = (radius + 1) / EARTH_RADIUS_M / _RADIAN  # the extra metre covers rounding errors
    farthest = abs(center.latitude) + height
    if farthest >= LATITUDE_MAX or abs(center.longitude) + (width := height / cos(farthest * _RADIAN)) >= LONGITUDE_MAX:
        return score_ranges
    west, south = cell_of(Point(center.longitude - width, center.latitude - height))
    east, north = cell_of(Point(center.longitude + width, center.latitude + height))
    shift = (max(east - west, north - south) // 3).bit_length()
    columns, rows = range(west >> shift, (east >> shift) + 1), range(south >> shift, (north >> shift) + 1)
    starts = {_interleave(column, row) << 2 * shift for column in columns for row in rows}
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
