"""The geospatial commands: replies, errors, events, keys, and searches that are complete but read few members."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.commands.access import keys_and_access
from respkv.commands.core.table import COMMANDS, spec_keys
from respkv.constants.tunables import Tunables
from respkv.keyspace import geohash
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.events import Observer
from respkv.keyspace.geohash import LATITUDE_MAX, Box, Circle, Point
from respkv.replies.reply import Decimal, NullArray, RespError
from tests.support.error_texts import NOT_FLOAT, SYNTAX, WRONG_TYPE
from tests.support.one_shard import OneShard
from tests.support.seeds import seeds

NO_UNIT = "ERR unsupported unit provided. please use M, KM, FT, MI"
NO_MEMBER = "ERR could not decode requested zset member"
CITIES = ("GEOADD k 13.361389 38.115556 Palermo 15.087269 37.502669 Catania", 2)
PALERMO = [Decimal(b"13.36138933897018433"), Decimal(b"38.11555639549629859")]


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[OneShard]:
    shard = OneShard(tmp_path, tunables=Tunables(page_items_max=16))
    yield shard
    shard.engine.close()


SCRIPTS: dict[str, list[tuple[str, Any]]] = {
    "members": [
        CITIES, ("GEOADD k XX CH 13.361389 38.115556 Palermo 15 37 Catania 1 2 none", 1), (CITIES[0], 0),
        ("GEOADD k NX 0 0 Palermo", 0), ("ZSCORE k Palermo", 3479099956230698.0),
        ("GEOPOS k Palermo none", [PALERMO, NullArray]), ("GEOHASH k Palermo none", [b"sqc8b49rny0", None]),
        ("GEODIST k Palermo Catania", b"166274.1516"), ("GEODIST k Palermo Catania KM", b"166.2742"),
        ("GEODIST k Palermo Palermo", b"0.0000"), ("GEODIST k Palermo none", None), ("GEODIST none a b", None),
        ("GEOPOS none a", [NullArray]), ("GEOHASH none a", [None]), ("GEOPOS k", []),
    ],
    "searches": [
        CITIES, ("GEOSEARCH k FROMLONLAT 15 37 BYRADIUS 200 km ASC", [b"Catania", b"Palermo"]),
        ("GEOSEARCH k FROMLONLAT 15 37 BYBOX 400 400 KM DESC WITHCOORD WITHDIST WITHHASH COUNT 1",
         [[b"Palermo", b"190.4424", 3479099956230698, PALERMO]]),
        ("GEOSEARCH k FROMMEMBER Palermo BYBOX 1 1 m", [b"Palermo"]),
        ("GEOSEARCH k BYPOLYGON 4 12 37 12 39 16 39 16 37 ASC WITHDIST",
         [[b"Palermo", b"56987.4933"], [b"Catania", b"111411.0839"]]),  # as on Valkey 9.1
        ("GEOSEARCH k BYPOLYGON 3 12 37 12 39 14 38", [b"Palermo"]),
        ("GEOSEARCH k BYPOLYGON 5 12 37 12 39 13.5 37.5 16 39 16 37", [b"Catania"]),
        ("GEOSEARCH k BYPOLYGON 3 12 37 12 39 14", "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"),
        ("GEOSEARCH k BYPOLYGON 3 12 37 12 39 14 38 FROMMEMBER Palermo", SYNTAX),
        ("GEOSEARCH k FROMMEMBER Palermo BYRADIUS 200 km COUNT 1 ANY", [b"Palermo"]),
        ("GEOSEARCH none FROMMEMBER x BYRADIUS 1 km", []), ("GEORADIUS k 15 37 100 km", [b"Catania"]),
        ("GEORADIUSBYMEMBER k Palermo 0 m WITHDIST", [[b"Palermo", b"0.0000"]]),
        ("GEORADIUS_RO k 15 37 100 km WITHHASH", [[b"Catania", 3479447370796909]]),
        ("GEORADIUSBYMEMBER_RO k Catania 200 km COUNT 1", [b"Catania"]), ("GEORADIUSBYMEMBER none x 1 x", []),
    ],
    "stores": [
        CITIES, ("GEOSEARCHSTORE to k FROMLONLAT 15 37 BYRADIUS 100 km", 1), ("ZSCORE to Catania", 3479447370796909.0),
        ("GEORADIUS k 15 37 200 km STORE x STOREDIST to", 2), ("EXISTS x", 0),
        ("ZRANGEBYSCORE to 56 57", [b"Catania"]), ("GEOSEARCHSTORE to k FROMLONLAT 15 37 BYBOX 9 9 km STOREDIST", 0),
        ("EXISTS to", 0), (CITIES[0].replace("k", "to", 1), 2), ("GEORADIUSBYMEMBER none x 1 km STORE to", 0),
        ("EXISTS to", 0), ("GEORADIUSBYMEMBER k Palermo 1 km STORE k", 1), ("ZCARD k", 1),
    ],
    "errors": [
        CITIES, ("RPUSH l x", 1), ("GEOADD k NX XX 1 2 a", SYNTAX), ("GEOADD k 1 2 a 1", SYNTAX),
        ("GEOADD k x 2 a", NOT_FLOAT), ("GEOADD k NX CH CH", SYNTAX),
        ("GEOADD k 181 2.5 a", "ERR invalid longitude,latitude pair 181.000000,2.500000"),
        ("GEOADD l 1 2 a", WRONG_TYPE), ("GEODIST k Palermo Catania parsec", NO_UNIT), ("GEODIST k a b m m", SYNTAX),
        ("GEOSEARCH l FROMMEMBER x BYRADIUS 1 x", WRONG_TYPE), ("GEOSEARCH k FROMMEMBER x BYRADIUS 1 x", NO_MEMBER),
        ("GEOSEARCH k FROMLONLAT 1 2 BYRADIUS 1 x", NO_UNIT), ("GEOSEARCH k FROMLONLAT 1 2 FROMMEMBER a ASC", SYNTAX),
        ("GEOSEARCH k FROMLONLAT 1 2 BYRADIUS x m", "ERR need numeric radius"),
        ("GEOSEARCH k FROMLONLAT 1 2 BYRADIUS -1 m", "ERR radius cannot be negative"),
        ("GEOSEARCH k FROMLONLAT 1 2 BYBOX x 1 m", "ERR need numeric width"),
        ("GEOSEARCH k FROMLONLAT 1 2 BYBOX 1 x m", "ERR need numeric height"),
        ("GEOSEARCH k FROMLONLAT 1 2 BYBOX 1 -1 m", "ERR height or width cannot be negative"),
        ("GEOSEARCH k FROMLONLAT 1 2 BYBOX 1 1 m BYRADIUS 1 m", SYNTAX),
        ("GEOSEARCH k FROMLONLAT 1 2 ASC ASC ASC",
         "ERR exactly one of BYRADIUS and BYBOX can be specified for GEOSEARCH"),
        ("GEOSEARCH k BYRADIUS 1 m ASC ASC",
         "ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for GEOSEARCH"),
        ("GEOSEARCH k FROMLONLAT 1 2 BYRADIUS 1 m ANY", "ERR the ANY argument requires COUNT argument"),
        ("GEOSEARCH k FROMLONLAT 1 2 BYRADIUS 1 m COUNT 0", "ERR COUNT must be > 0"),
        ("GEOSEARCH k FROMLONLAT 1 2 BYRADIUS 1 m STOREDIST", SYNTAX),
        ("GEOSEARCHSTORE x k FROMLONLAT 1 2 BYRADIUS 1 m WITHDIST",
         "ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options"),
        ("GEORADIUS k 1 2 1 m WITHDIST STORE x",
         "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD options"),
        ("GEORADIUS_RO k 1 2 1 m STORE x", SYNTAX), ("EXISTS x", 0),
    ],
}  # fmt: skip


@pytest.mark.parametrize("script", SCRIPTS.values(), ids=SCRIPTS)
def test_replies(shard: OneShard, script: list[tuple[str, Any]]) -> None:
    for line, expected in script:
        reply = shard(line)
        if isinstance(reply, list):
            reply = [NullArray if isinstance(item, NullArray) else item for item in reply]
        assert (reply.text if isinstance(reply, RespError) else reply) == expected, line


def random_point(rng: random.Random) -> Point:
    """Returns a random point, often near a pole or the 180th meridian."""
    longitude = rng.choice([rng.uniform(-180, 180), rng.uniform(175, 180), rng.uniform(-180, -175)])
    latitude = rng.choice([rng.uniform(-LATITUDE_MAX, LATITUDE_MAX), rng.uniform(80, LATITUDE_MAX)])
    return Point(longitude, latitude * rng.choice([-1, 1]))


def test_every_score_decodes_to_a_point() -> None:
    for score in (0.0, -1.0, 0.5, 2.0**53, 2.0**70, float("inf"), float("-inf")):
        point = geohash.point_of(score)
        assert abs(point.longitude) <= 180
        assert abs(point.latitude) <= LATITUDE_MAX
        assert len(geohash.text_of(point)) == 11


def test_a_point_is_stored_with_less_than_a_metre_of_error() -> None:
    rng = random.Random(1)
    for point in [random_point(rng) for _ in range(1000)]:
        assert geohash.distance(point, geohash.point_of(geohash.score_of(point))) < 1


@pytest.mark.parametrize("seed", seeds(quick=1, total=5))
def test_nine_cells_cover_the_area_of_a_search(seed: int) -> None:
    """The cells also cover areas that cross a pole or the 180th meridian."""
    rng = random.Random(seed)
    points = [random_point(rng) for _ in range(500)]
    for _ in range(100):
        center, size = random_point(rng), 10 ** rng.uniform(3, 7.5)
        shape = rng.choice([Circle(size), Box(size, 10 ** rng.uniform(3, 7.5))])
        ranges, window = geohash.ranges(center, shape), geohash.window_of(center, shape)
        assert len(ranges) <= 9
        ranges = geohash.narrowed(ranges, window)
        for point in points:
            if shape.distance(center, point) is not None:
                assert any(first <= geohash.score_of(point) < end for first, end in ranges), (center, shape, point)


def test_a_window_contains_the_points_on_the_edge_of_its_shape() -> None:
    rng = random.Random(1)
    for _ in range(3000):
        center, step = random_point(rng), 10 ** rng.uniform(-6, 2)
        longitude, latitude = (degrees + rng.uniform(-step, step) for degrees in center)
        point = Point((longitude + 180) % 360 - 180, max(-LATITUDE_MAX, min(latitude, LATITUDE_MAX)))
        meridian, (column, row) = Point(center.longitude, point.latitude), geohash.cell_of(point)
        box = Box(2 * geohash.distance(point, meridian), 2 * geohash.distance(center, meridian))
        polygon = geohash.Polygon((center, point, meridian))
        for middle, shape in (
            (center, box),
            (center, Circle(geohash.distance(center, point))),
            (polygon.center, polygon),
        ):
            west, south, east, north = geohash.window_of(middle, shape)
            assert west <= column <= east, (middle, shape, point)
            assert south <= row <= north, (middle, shape, point)


def test_only_members_near_the_area_are_measured(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, measured, point_at = random.Random(1), [], geohash.point_at
    shard("GEOADD k " + " ".join(f"{13 + rng.random() / 2} {52 + rng.random() / 2} {at}" for at in range(3000)))
    monkeypatch.setattr(geohash, "point_at", lambda *cell: measured.append(cell) or point_at(*cell))
    found = shard("GEOSEARCH k FROMLONLAT 13.2 52.2 BYBOX 9 9 km")
    assert 100 < len(found) <= len(measured) < 1.1 * len(found)


def test_searches_read_few_members(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(1)
    words = [
        word
        for number in range(2000)
        for word in (b"%f" % rng.uniform(-180, 180), b"%f" % rng.uniform(-85, 85), b"%d" % number)
    ]
    shard([b"GEOADD", b"k", *words])
    looked: list[int] = []
    read = SortedSetValue.columns

    def columns(self: SortedSetValue, start: int, stop: int) -> tuple[list[bytes], list[float]]:
        looked.append(stop - start)
        return read(self, start, stop)

    monkeypatch.setattr(SortedSetValue, "columns", columns)
    assert shard("GEOSEARCH k FROMLONLAT 10 50 BYRADIUS 500 km")
    assert 0 < sum(looked) < 50


def test_keyspace_events(shard: OneShard) -> None:
    observer = shard.db.observer = Observer()
    observer.event_mask = -1
    for line, names in {
        CITIES[0]: "new zadd", "GEOSEARCH k FROMLONLAT 15 37 BYRADIUS 200 km": "",
        "GEOSEARCHSTORE to k FROMLONLAT 15 37 BYRADIUS 200 km": "new geosearchstore",
        "GEORADIUS k 15 37 200 km STORE to": "georadiusstore", "GEORADIUS k 15 37 1 km STORE to": "del",
    }.items():  # fmt: skip
        shard(line)
        events, _, _ = observer.take()
        assert [name.decode() for _, name, _ in events] == names.split(), line


@pytest.mark.parametrize(
    ("line", "keys"),
    [
        ("GEORADIUS k 1 2 3 m", "k"), ("GEORADIUS k 1 2 3 m STORE to", "k to"),
        ("GEORADIUS k 1 2 3 m STORE a STOREDIST to ASC", "k to"), ("GEORADIUS k 1 2 3 m STORE STORE ASC", "k STORE"),
        ("GEORADIUSBYMEMBER k m 3 m store k", "k k"), ("GEORADIUSBYMEMBER k m 3 m STORE", "k"),
    ],
)  # fmt: skip
def test_the_destination_key_is_found_before_execution(line: str, keys: str) -> None:
    args = line.encode().split()
    spec = COMMANDS[args[0]]
    assert b" ".join(spec_keys(spec, args)).decode() == keys
    found = [(args[at].decode(), access[0]) for at, access in keys_and_access(spec, args)]
    assert found == list(zip(keys.split(), ("RO", "OW"), strict=False))


@pytest.mark.parametrize("center", [Point(13.5, 52.5), Point(0, 0), Point(179.999, -30), Point(-70, 85.04)])
def test_a_search_in_a_dense_area_reads_fewer_members_for_the_same_reply(
    shard: OneShard, center: Point, monkeypatch: pytest.MonkeyPatch
) -> None:
    grid = [(x, y) for x in range(-15, 15) for y in range(-15, 15)]  # it has equal distances
    places = [((center.longitude + x / 1024 + 180) % 360 - 180, center.latitude + y / 2048) for x, y in grid]
    shard("GEOADD k " + " ".join(f"{x} {y} {at}" for at, (x, y) in enumerate(places)))
    search = f"GEOSEARCH k FROMLONLAT {center.longitude} {center.latitude} BYRADIUS"
    searches = [f"{search} {area}" for area in ("500 m", "600 m DESC", "700 m COUNT 40 ANY")]
    decoded = count_decoded(monkeypatch)
    shard(f"{search} 9 km COUNT 5")
    assert len(decoded) < len(places) / 4
    replies = list(map(shard, searches))
    monkeypatch.setattr(geohash, "narrowed", lambda ranges, *_: ranges)
    monkeypatch.setattr(geohash, "window_of", lambda *_: (0, 0, 1 << 32, 1 << 32))
    assert list(map(shard, searches)) == replies


def count_decoded(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Returns a list that collects every score that is decoded, whether of a member or of a cell."""
    decoded: list[float] = []
    cells_of = geohash.cells_of
    monkeypatch.setattr(geohash, "cells_of", lambda scores: decoded.extend(scores) or cells_of(scores))
    return decoded


def test_count_limits_the_members_read_wherever_the_centre_is(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(1)
    shard("GEOADD k " + " ".join(f"{13 + rng.random()} {52 + rng.random()} {at}" for at in range(3000)))
    shard("GEOADD k " + " ".join(f"10 50 depot{at}" for at in range(1000)))
    decoded = count_decoded(monkeypatch)
    for area, expected in {
        "FROMLONLAT 12.5 52.5 BYRADIUS 100 km": 10, "FROMLONLAT 12.5 52.5 BYRADIUS 30 km": 0,
        "FROMLONLAT 12.5 52.5 BYBOX 100 100 km": 10, "FROMLONLAT 12.5 52.5 BYBOX 60 60 km": 0,
        "FROMLONLAT 13.5 52.5 BYRADIUS 100 km DESC": 10, "FROMLONLAT 170 60 BYRADIUS 20000 km": 10,
        "BYPOLYGON 3 11 52 11 53 14.5 52.5": 10, "FROMLONLAT 10 50.1 BYRADIUS 50 km": 10,
    }.items():  # fmt: skip
        decoded.clear()
        assert len(shard(f"GEOSEARCH k {area} COUNT 10")) == expected, area
        assert len(decoded) < 400, area


@pytest.mark.parametrize("seed", seeds(quick=1, total=8))
def test_count_selects_the_start_of_the_whole_reply(shard: OneShard, seed: int) -> None:
    """The members form clusters of any size, also at the edges of the map, and many are at equal distances."""
    rng = random.Random(seed)
    towns = [Point(180, LATITUDE_MAX), Point(-180, -20), Point(0, 0), random_point(rng)]

    def near(town: Point) -> str:
        step = rng.choice((0, 1e-6, 1e-3, 0.1, 9))
        longitude, latitude = (degrees + step * rng.randint(-5, 5) for degrees in town)
        longitude = longitude if abs(longitude) <= 180 else longitude % 360 - 360 * (longitude % 360 > 180)
        return f"{longitude} {max(-LATITUDE_MAX, min(latitude, LATITUDE_MAX))}"

    shard("GEOADD k " + " ".join(f"{near(rng.choice(towns))} {at}" for at in range(500)))
    for _ in range(40):
        town, (width, height) = rng.choice(towns), (10 ** rng.uniform(0, 7.7) for _ in range(2))
        area = rng.choice(
            (
                f"FROMLONLAT {near(town)} BYRADIUS {width} m",
                f"FROMLONLAT {near(town)} BYBOX {width} {height} m",
                "BYPOLYGON 4 " + " ".join(near(town) for _ in range(4)),
            )
        )
        search, count = f"GEOSEARCH k {area} {rng.choice(('ASC', 'DESC'))} WITHDIST", rng.choice((1, 5, 40, 600))
        assert shard(f"{search} COUNT {count}") == shard(search)[:count], (search, count)


def test_a_widened_shape_reaches_the_middle_of_every_cell_that_the_shape_touches() -> None:
    rng = random.Random(1)
    for _ in range(2000):
        center, score, size = random_point(rng), geohash.score_of(random_point(rng)), 4 ** rng.randrange(26)
        point, first = geohash.point_of(score), score - score % size
        middle, radius = geohash.enclosing_circle(first, first + size)
        assert geohash.distance(middle, point) < radius
        meridian = Point(center.longitude, point.latitude)
        box = Box(2 * geohash.distance(point, meridian), 2 * geohash.distance(center, meridian))
        for shape in (box, Circle(geohash.distance(center, point))):  # the point is on its edge
            assert shape.widened(radius).distance(center, middle) is not None
