"""Places on Earth as numbers of 52 bits, as Redis keeps them: near ones have near numbers.

A number has the bits of longitude and latitude in turn, 26 of each, the highest of longitude first: its first 2n bits
are one of 4**n equal cells. Latitudes end at 85.05 degrees, where the Mercator projection of web maps does.
"""

from __future__ import annotations

from math import asin, atan2, cos, fabs, hypot, isinf, pi, sin, sqrt
from typing import Final, NamedTuple, Protocol

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878
_EARTH_RADIUS_M: Final = 6372797.560856
_HALF_EQUATOR_M: Final = 20037726.37
_RADIAN: Final = pi / 180.0
_LEVELS: Final = 26
_WORD: Final = (1 << 64) - 1
_ALPHABET: Final = "0123456789bcdefghjkmnpqrstuvwxyz"
# Bits with 2, 4, 8 ... others between them, in two words of 64 bits at once: latitudes below, longitudes above.
_SPREAD: Final = tuple(
    (shift, mask | mask << 64)
    for shift, mask in (
        (0, 0x00000000FFFFFFFF), (16, 0x0000FFFF0000FFFF), (8, 0x00FF00FF00FF00FF), (4, 0x0F0F0F0F0F0F0F0F),
        (2, 0x3333333333333333), (1, 0x5555555555555555),
    )
)  # fmt: skip
_GATHER: Final = tuple((_SPREAD[at][0], _SPREAD[at - 1][1]) for at in range(5, 0, -1))


class Place(NamedTuple):
    """In degrees."""

    longitude: float
    latitude: float


class Shape(Protocol):
    """What a search covers around its centre, in metres."""

    @property
    def reach(self) -> tuple[float, float, float]:
        """How far it goes to the east, to the north, and at all."""

    def distance(self, center: Place, place: Place) -> float | None:
        """None if `place` is outside."""


class Circle(NamedTuple):
    radius: float

    @property
    def reach(self) -> tuple[float, float, float]:
        return self.radius, self.radius, self.radius

    def distance(self, center: Place, place: Place) -> float | None:
        found = distance(center, place)
        return found if found <= self.radius else None


class Box(NamedTuple):
    width: float
    height: float

    @property
    def reach(self) -> tuple[float, float, float]:
        return self.width / 2, self.height / 2, hypot(self.width / 2, self.height / 2)

    def distance(self, center: Place, place: Place) -> float | None:
        if _north(center, place) > self.height / 2:
            return None
        if distance(place, Place(center.longitude, place.latitude)) > self.width / 2:
            return None
        return distance(center, place)


class Polygon(NamedTuple):
    """What is between these corners, which are three at the least. None of its sides crosses the 180th meridian."""

    corners: tuple[Place, ...]

    @property
    def center(self) -> Place:
        """The middle of the corners on the sphere."""
        x = sum(cos(each.latitude * _RADIAN) * cos(each.longitude * _RADIAN) for each in self.corners)
        y = sum(cos(each.latitude * _RADIAN) * sin(each.longitude * _RADIAN) for each in self.corners)
        z = sum(sin(each.latitude * _RADIAN) for each in self.corners)
        return Place(atan2(y, x) / _RADIAN, atan2(z, hypot(x, y)) / _RADIAN)

    @property
    def reach(self) -> tuple[float, float, float]:
        center = self.center
        east = max(_north(Place(0, center.longitude), Place(0, each.longitude)) for each in self.corners)
        north = max(_north(center, each) for each in self.corners)
        return east, north, hypot(east, north)

    def distance(self, center: Place, place: Place) -> float | None:
        return distance(center, place) if self._has(place) else None

    def _has(self, place: Place) -> bool:
        """Whether a line from it to the east crosses an odd number of sides."""
        inside = False
        for one, other in zip(self.corners, (self.corners[-1], *self.corners), strict=False):
            if (one.latitude > place.latitude) != (other.latitude > place.latitude):
                up = (place.latitude - one.latitude) / (other.latitude - one.latitude)
                if place.longitude < one.longitude + up * (other.longitude - one.longitude):
                    inside = not inside
        return inside


def _north(one: Place, other: Place) -> float:
    return _EARTH_RADIUS_M * fabs(other.latitude * _RADIAN - one.latitude * _RADIAN)


def distance(one: Place, other: Place) -> float:
    """In metres, on a sphere, by the haversine formula."""
    east = sin((other.longitude * _RADIAN - one.longitude * _RADIAN) / 2)
    if east == 0.0:
        return _north(one, other)
    latitude, other_latitude = one.latitude * _RADIAN, other.latitude * _RADIAN
    north = sin((other_latitude - latitude) / 2)
    return 2.0 * _EARTH_RADIUS_M * asin(sqrt(north * north + cos(latitude) * cos(other_latitude) * east * east))


# --- numbers ---


def _interleaved(column: int, row: int) -> int:
    both = row | column << 64
    for shift, mask in _SPREAD:
        both = (both | both << shift) & mask
    return (both | both >> 63) & _WORD


def _taken_apart(number: int) -> tuple[int, int]:
    """The column and row that `_interleaved` was given."""
    both = (number | number >> 1 << 64) & _SPREAD[-1][1]
    for shift, mask in _GATHER:
        both = (both | both >> shift) & mask
    return both >> 64, both & _WORD


def _cell(place: Place, levels: int, latitude_max: float = LATITUDE_MAX) -> tuple[int, int]:
    """The column, from the west, and the row, from the south, among 2**levels of each."""
    east = (place.longitude + LONGITUDE_MAX) / (2 * LONGITUDE_MAX)
    north = (place.latitude + latitude_max) / (2 * latitude_max)
    return int(east * (1 << levels)), int(north * (1 << levels))


def _border(number: int, levels: int, end: float) -> float:
    """Where a column or row begins."""
    return -end + number / (1 << levels) * (2 * end)


def score_of(place: Place) -> int:
    return _interleaved(*_cell(place, _LEVELS))


def place_of(score: float) -> Place:
    """The middle of the cell. Any score gives some place."""
    column, row = _taken_apart(0 if isinf(score) else int(score) & _WORD)
    longitude = (_border(column, _LEVELS, LONGITUDE_MAX) + _border(column + 1, _LEVELS, LONGITUDE_MAX)) / 2
    latitude = (_border(row, _LEVELS, LATITUDE_MAX) + _border(row + 1, _LEVELS, LATITUDE_MAX)) / 2
    return Place(min(longitude, LONGITUDE_MAX), min(latitude, LATITUDE_MAX))


def text_of(score: float) -> str:
    """As geohash.org writes it, with latitudes up to 90 degrees. The last of the 11 signs is always 0."""
    number = _interleaved(*_cell(place_of(score), _LEVELS, 90.0))
    return "".join(_ALPHABET[number >> shift & 31] for shift in range(47, 0, -5)) + "0"


# --- searches ---


def _levels(center: Place, reach: float) -> int:
    """How small cells may be of which nine cover a search, or nearly."""
    levels = -1
    while levels < _LEVELS + 2 and reach < _HALF_EQUATOR_M:
        reach *= 2
        levels += 1
    latitude = abs(center.latitude)
    return min(max(levels - (latitude > 66) - (latitude > 80), 1), _LEVELS)


def ranges(center: Place, shape: Shape) -> list[tuple[int, int]]:
    """Scores, from the first to before the second, among which are all places of `shape`: those of nine cells at most,
    the one with `center` first."""
    reach_east, reach_north, reach = shape.reach
    height = reach_north / _EARTH_RADIUS_M / _RADIAN
    farthest = abs(center.latitude) + height
    width = reach_east / _EARTH_RADIUS_M / cos(farthest * _RADIAN) / _RADIAN if farthest < 90 else LONGITUDE_MAX
    levels = _levels(center, reach)
    column, row = _cell(center, levels)
    if levels > 1 and not (
        _nearest_hold(column, levels, LONGITUDE_MAX, center.longitude, width)
        and _nearest_hold(row, levels, LATITUDE_MAX, center.latitude, height)
    ):
        levels -= 1
        column, row = _cell(center, levels)
    east, west = _needed(column, levels, LONGITUDE_MAX, center.longitude, width)
    north, south = _needed(row, levels, LATITUDE_MAX, center.latitude, height)
    cells = (
        (column, row), (column, north), (column, south), (east, row), (west, row), (east, north), (west, north),
        (east, south), (west, south),
    )  # fmt: skip
    found = dict.fromkeys(_interleaved(x, y) for x, y in cells if x is not None and y is not None)
    shift = 2 * (_LEVELS - levels)
    return [(number << shift, number + 1 << shift) for number in found]


def _nearest_hold(number: int, levels: int, end: float, middle: float, reach: float) -> bool:
    """Whether a column or row and its neighbours have all that is no farther from `middle` than `reach`."""
    size = 1 << levels
    first, last = (number - 1) % size, (number + 1) % size
    return _border(first, levels, end) <= middle - reach and _border(last + 1, levels, end) >= middle + reach


def _needed(number: int, levels: int, end: float, middle: float, reach: float) -> tuple[int | None, int | None]:
    """The next and the last column or row, if something there is no farther from `middle` than `reach`."""
    size = 1 << levels
    following, previous = (number + 1) % size, (number - 1) % size
    if levels == 1:
        return following, previous
    return (
        following if _border(number + 1, levels, end) <= middle + reach else None,
        previous if _border(number, levels, end) >= middle - reach else None,
    )
