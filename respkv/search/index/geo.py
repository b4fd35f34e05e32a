"""The index of a GEO field, which a query scans."""

from __future__ import annotations

import math
import re
from typing import Any, Final

import msgspec
from pyroaring import BitMap

from respkv.keyspace import geohash
from respkv.keyspace.geohash import EARTH_RADIUS_M, LATITUDE_MAX, LONGITUDE_MAX
from respkv.keyspace.suspension import Check, map_in_chunks
from respkv.search.arrays import Array, np
from respkv.search.index import extraction
from respkv.search.index.column import Column
from respkv.search.index.extraction import NotIndexable
from respkv.search.index.fields import NOTHING, Analyzed, FieldIndex
from respkv.search.index.numeric import NumericIndex
from respkv.search.index.postings import size_of
from respkv.search.schema import GeoField

_TEXT_BYTES_MAX: Final = 128
_COLUMNS: Final = 1 << 27  # longitude 180 lies one column beyond the grid


class GeoIndex(FieldIndex):
    """As in Redis, a position counts as the center of its geohash cell. `sort_values` has the first one's text.

    The cells are numbered row by row, so a range of numbers is a range of latitudes.
    """

    def __init__(self, field: GeoField) -> None:
        super().__init__(field)
        self._cells = NumericIndex(field)
        self.sort_values = Column()
        self.columns = [self.sort_values, *self._cells.columns]

    @property
    def memory_bytes(self) -> int:
        return self._cells.memory_bytes + self._object_bytes

    @property
    def records(self) -> int:
        return self._cells.records

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        texts = extraction.strings(found, accepts_booleans=False)
        return (texts[0], set(map_in_chunks(_parse_cell, texts, check))) if texts else NOTHING

    def put(self, number: int, analyzed: Analyzed) -> None:
        self._cells.put(number, analyzed)
        self._object_bytes += size_of(analyzed[0]) - size_of(self.sort_values.replace(number, analyzed[0]))

    def export_bytes(self, numbers: Array) -> Array:
        return self._cells.export_bytes(numbers) + _TEXT_BYTES_MAX

    def export(self, numbers: Array) -> Any:
        return self.sort_values.items[numbers].tolist(), self._cells.export(numbers)

    def restore(self, numbers: Array, data: msgspec.Raw, check: Check) -> None:
        texts, cells = msgspec.msgpack.decode(data, type=tuple[list[bytes | None], msgspec.Raw])
        self.sort_values.set_each(numbers, texts)
        self._object_bytes += sum(map(size_of, texts))
        self._cells.restore(numbers, cells, check)

    def within(self, longitude: float, latitude: float, radius_m: float, check: Check) -> BitMap:
        """The documents that have a position within a distance. As in Redis, none if the center is beyond the grid."""
        if abs(latitude) > LATITUDE_MAX:
            return BitMap()
        height = min(math.degrees(radius_m / EARTH_RADIUS_M), 180)
        south, north = _cell(0, latitude - height) - _COLUMNS, _cell(0, latitude + height) + _COLUMNS

        def is_within(cells: Array) -> Array:
            is_near: Array = (cells > south) & (cells < north)
            is_near[is_near] = _distances_m(longitude, latitude, cells[is_near]) <= radius_m
            return is_near

        return self._cells.having(is_within, check)


def _cell(longitude: float, latitude: float) -> float:
    column, row = geohash.cell_of(geohash.Point(longitude, latitude))
    return float(row * _COLUMNS + column)


def _parse_cell(text: bytes) -> float:
    """The cell of a longitude and a latitude that a comma or a space separates."""
    if len(text) > _TEXT_BYTES_MAX:
        raise NotIndexable(f"Geo string cannot be longer than {_TEXT_BYTES_MAX} bytes")
    try:
        if b"_" in text or text != text.rstrip():  # which Python accepts, unlike Redis
            raise ValueError
        longitude, latitude = map(float, re.split(b"[ ,]", text, maxsplit=1))
    except ValueError:
        raise NotIndexable("Invalid geo string") from None
    if not (abs(longitude) <= LONGITUDE_MAX and abs(latitude) <= LATITUDE_MAX):
        raise NotIndexable(f"Invalid geo coordinates: {longitude:f}, {latitude:f}")
    return _cell(longitude, latitude)


def _distances_m(longitude: float, latitude: float, cells: Array) -> Array:
    """The vectorized form of `geohash.distance`."""
    rows, columns = np.divmod(cells.astype(np.int64), _COLUMNS)
    longitudes = np.radians(np.minimum(geohash.middle(columns, LONGITUDE_MAX), LONGITUDE_MAX))
    latitudes = np.radians(np.minimum(geohash.middle(rows, LATITUDE_MAX), LATITUDE_MAX))
    east, north = np.sin((longitudes - math.radians(longitude)) / 2), np.sin((latitudes - math.radians(latitude)) / 2)
    haversine = north * north + math.cos(math.radians(latitude)) * np.cos(latitudes) * east * east
    distances: Array = 2 * EARTH_RADIUS_M * np.arcsin(np.sqrt(np.minimum(haversine, 1)))
    return distances
