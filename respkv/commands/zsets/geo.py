"""The geospatial commands, which store positions in sorted sets with their geohash as the score."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Final

from respkv.commands.core.args import double, integer, integer_or_error
from respkv.commands.core.context import Context
from respkv.commands.core.reads import NAMED_MEMBERS
from respkv.commands.core.results import store
from respkv.commands.core.table import KeySpec, command
from respkv.commands.zsets.geo_areas import Area, Match
from respkv.commands.zsets.sorted_sets import zadd
from respkv.constants.version import version_number
from respkv.keyspace import geohash
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.db import Db
from respkv.keyspace.geohash import LATITUDE_MAX, LONGITUDE_MAX, Box, Circle, Degrees, Point, Polygon, Shape
from respkv.keyspace.suspension import CHUNK_ITEMS, checked
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, Decimal, Reply, RespError
from respkv.replies.reply_limit import Meter

_METRES: Final = {b"M": 1.0, b"KM": 1000.0, b"FT": 0.3048, b"MI": 1609.34}
_METRES_MAX: Final = 1e9  # exceeds any distance on Earth
_DOUBLE_COORDINATES_SINCE: Final = 0x08_00_00  # earlier versions print 17 decimal places

_geo_read = partial(command, flags="readonly", keys=(1, 1, 1), access="RO access", group="geo")


def _parse_point(longitude: bytes, latitude: bytes) -> Point:
    """Parses and validates a pair of coordinates. Raises RespError."""
    found = Point(double(longitude), double(latitude))
    if abs(found.longitude) > LONGITUDE_MAX or abs(found.latitude) > LATITUDE_MAX:
        raise errors.generic(f"invalid longitude,latitude pair {found.longitude:f},{found.latitude:f}")
    return found


def _unit(text: bytes) -> float:
    """Parses a distance unit and returns its length in metres. Raises RespError."""
    found = _METRES.get(text.upper())
    if found is None:
        raise errors.generic("unsupported unit provided. please use M, KM, FT, MI")
    return found


def _length(text: bytes, name: str) -> float:
    """Parses a length, which the error message calls `name`. Raises RespError."""
    try:
        return double(text)
    except RespError:
        raise errors.generic(f"need numeric {name}") from None


def _circle(radius: bytes, unit: bytes) -> tuple[Shape, float]:
    """Parses a radius and unit. Returns the circle, and the unit's length in metres. Raises RespError."""
    length = _length(radius, "radius")
    if length < 0:
        raise errors.generic("radius cannot be negative")
    metres = _unit(unit)
    return Circle(min(length * metres, _METRES_MAX)), metres


def _box(width: bytes, height: bytes, unit: bytes) -> tuple[Shape, float]:
    """Parses a width, height and unit. Returns the box, and the unit's length in metres. Raises RespError."""
    lengths = _length(width, "width"), _length(height, "height")
    if min(lengths) < 0:
        raise errors.generic("height or width cannot be negative")
    metres = _unit(unit)
    return Box(*(min(length * metres, _METRES_MAX) for length in lengths)), metres


def _polygon(words: Sequence[bytes]) -> tuple[Polygon, int]:
    """Parses the arguments of BYPOLYGON. Returns the polygon and the number of arguments used. Raises RespError."""
    count = integer_or_error(words[0], "invalid number of vertices")
    if count < 3 or len(words) <= 2 * count:
        raise errors.generic("GEOSEARCH BYPOLYGON must have at least 3 vertices")
    corners = zip(words[1 : 2 * count : 2], words[2 : 2 * count + 1 : 2], strict=True)
    return Polygon(tuple(_parse_point(*each) for each in corners)), 1 + 2 * count


def _distance_text(length: float) -> bytes:
    return b"%d.%04d" % divmod(round(length * 1e4), 10_000)  # Redis rounds the product, which differs near a tie


def _coordinates_reply(ctx: Context) -> Callable[[Degrees], Reply]:
    """Returns the function that converts a position to its reply."""
    if version_number(ctx.redis_version()) >= _DOUBLE_COORDINATES_SINCE:
        return list
    return lambda point: [_decimal(point[0]), _decimal(point[1])]


def _decimal(degrees: float) -> Decimal:
    return Decimal((b"%.17f" % degrees).rstrip(b"0").rstrip(b"."))


# --- members and their positions ---


@command(
    "GEOADD",
    arity=-5,
    flags="write denyoom",
    keys=(1, 1, 1),
    access="RW update",
    group="geo",
    since="3.2.0",
    summary="Add members with coordinates, or update their coordinates",
    complexity="O(log(N)) per member",
    syntax="key [condition: NX | XX]@6.2.0 [change=CH@6.2.0] "
    "(longitude_latitude_member: longitude:double latitude:double member)...",
    history=("6.2.0 Accepts `CH`, `NX` and `XX`",),
)
def geoadd(db: Db, args: list[bytes], ctx: Context) -> Reply:
    at = 2
    while at < len(args) and args[at].upper() in (b"NX", b"XX", b"CH"):
        at += 1
    options, words = args[2:at], args[at:]
    if len(words) % 3 or {b"NX", b"XX"} <= {option.upper() for option in options}:
        raise errors.syntax()
    scored = []
    for longitude, latitude, member in zip(words[::3], words[1::3], words[2::3], strict=True):
        scored += [b"%d" % geohash.score_of(_parse_point(longitude, latitude)), member]
    return zadd(db, checked([b"ZADD", args[1], *options, *scored], db.suspender.check), ctx)


def _points(db: Db, key: bytes, members: Sequence[bytes]) -> list[Degrees | None]:
    """Returns the position of each member, or None if it is missing."""
    value = db.collection(SortedSetValue, key)
    if value is None:
        return [None] * len(members)
    return [None if score is None else geohash.degrees_of(score) for score in map(value.get, members)]


@_geo_read(
    "GEOPOS",
    arity=-2,
    reads=NAMED_MEMBERS,
    since="3.2.0",
    summary="Read the coordinates of members",
    complexity="O(N) for N members",
    syntax="key member...",
)
def geopos(db: Db, args: list[bytes], ctx: Context) -> Reply:
    reply = _coordinates_reply(ctx)
    return [NULL_ARRAY if point is None else reply(point) for point in _points(db, args[1], args[2:])]


@_geo_read(
    "GEOHASH",
    arity=-2,
    reads=NAMED_MEMBERS,
    since="3.2.0",
    summary="Read the positions of members as standard geohash strings",
    complexity="O(log(N)) per member",
    syntax="key member...",
)
def geohash_(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return [None if point is None else geohash.text_of(point) for point in _points(db, args[1], args[2:])]


_UNITS: Final = "unit: M | KM | FT | MI"


@_geo_read(
    "GEODIST",
    arity=-4,
    since="3.2.0",
    summary="Return the distance between two members",
    complexity="O(log(N))",
    syntax=f"key member1 member2 [{_UNITS}]",
)
def geodist(db: Db, args: list[bytes], ctx: Context) -> Reply:
    metres = _unit(args[4]) if len(args) == 5 else 1.0
    if len(args) > 5:
        raise errors.syntax()
    one, other = _points(db, args[1], args[2:4])
    if one is None or other is None:
        return None
    return _distance_text(geohash.distance(one, other) / metres)


# --- searches ---


class _Search:
    """The parameters of a GEOSEARCH or GEORADIUS query. `value` is the sorted set, or None if the key is missing."""

    def __init__(self, db: Db, key: bytes) -> None:
        self._tunables = db.tunables
        self.value = db.collection(SortedSetValue, key)
        self.center: Point | None = None
        self.shape: Shape | None = None
        self.metres = 1.0  # the length of the distance unit
        self.count = 0
        self.takes_any = False
        self.order = b""
        self.with_options: set[bytes] = set()
        self.target: bytes | None = None
        self.stores_distance = False

    def member_point(self, member: bytes) -> Point:
        """Returns a member's position. Raises RespError if the sorted set has no such member.

        If the key does not exist, the search finds nothing anyway, so this returns an arbitrary position.
        """
        if self.value is None:
            return Point(0.0, 0.0)
        score = self.value.get(member)
        if score is None:
            raise errors.generic("could not decode requested zset member")
        return geohash.point_of(score)

    def read_common(self, words: Sequence[bytes], at: int) -> int:
        """Parses `words[at]` if it is an option of both GEOSEARCH and GEORADIUS, such as COUNT. Raises RespError.

        Returns the number of arguments consumed, which is 0 for any other option.
        """
        word = words[at].upper()
        if word in (b"WITHDIST", b"WITHHASH", b"WITHCOORD"):
            self.with_options.add(word)
        elif word == b"ANY":
            self.takes_any = True
        elif word in (b"ASC", b"DESC"):
            self.order = word
        elif word == b"COUNT" and at + 1 < len(words):
            self.count = integer(words[at + 1])
            if self.count <= 0:
                raise errors.generic("COUNT must be > 0")
            return 2
        else:
            return 0
        return 1

    def check(self, storing: str) -> None:
        """Raises RespError if the search stores its result and also has WITHDIST, WITHHASH or WITHCOORD.

        `storing` names the command or option in the message.
        """
        if self.target is not None and self.with_options:
            raise errors.generic(f"{storing} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")

    def found(self) -> list[Match]:
        """Returns the matching members in the requested order. Raises RespError at the reply size limit."""
        if self.takes_any and not self.count:
            raise errors.generic("the ANY argument requires COUNT argument")
        value, center, shape = self.value, self.center, self.shape
        if value is None:
            return []
        assert center is not None
        assert shape is not None
        area, descends = Area(value, center, shape), self.order == b"DESC"
        selects = bool(self.count) and not self.takes_any
        matches = area.by_distance(self.count, descends=descends) if selects else area.in_redis_order()
        found, meter = list[Match](), Meter(self._tunables)
        rest = islice(matches, self.count or None)
        while batch := list(islice(rest, CHUNK_ITEMS)):
            meter.add_bytes(sum(map(len, map(itemgetter(1), batch))))
            found += batch
        if self.order and not selects:
            found.sort(key=itemgetter(0), reverse=descends)
        return found

    def execute(self, db: Db, ctx: Context, event: bytes) -> Reply:
        """Runs the search and returns the reply: the matches or, if they are stored at a key, their number.

        `event` is the name of the keyspace notification for storing them.
        """
        found = self.found()
        if self.target is not None:
            metres = self.metres if self.stores_distance else 0
            stored = {member: distance / metres if metres else score for distance, member, score, _ in found}
            return store(db, SortedSetValue, event, self.target, stored)
        if not found or not self.with_options:
            return list(map(itemgetter(1), found))
        distances, members, scores, points = zip(*found, strict=True)
        columns: list[Iterable[Reply]] = [members]
        if b"WITHDIST" in self.with_options:
            columns.append([_distance_text(distance / self.metres) for distance in distances])
        if b"WITHHASH" in self.with_options:
            columns.append(map(int, scores))
        if b"WITHCOORD" in self.with_options:
            columns.append(map(_coordinates_reply(ctx), points))
        return list(map(list, zip(*columns, strict=True)))


# --- GEOSEARCH ---


def _search(db: Db, args: list[bytes], ctx: Context, at: int, target: bytes | None) -> Reply:
    """Implements GEOSEARCH and GEOSEARCHSTORE.

    The source key is `args[at]`. `target` is the destination key, or None for GEOSEARCH.
    """
    search, words = _Search(db, args[at]), args[at + 1 :]
    search.target = target
    at = from_member = 0
    while at < len(words):
        word, left = words[at].upper(), len(words) - at - 1
        if step := search.read_common(words, at):
            at += step
        elif word == b"STOREDIST" and target is not None:
            search.stores_distance = True
            at += 1
        elif word in (b"FROMMEMBER", b"FROMLONLAT") and isinstance(search.shape, Polygon):
            raise errors.syntax()
        elif word == b"FROMMEMBER" and left >= 1 and (search.center is None or from_member):
            search.center, from_member = search.member_point(words[at + 1]), True
            at += 2
        elif word == b"FROMLONLAT" and left >= 2 and not from_member:
            search.center = _parse_point(words[at + 1], words[at + 2])
            at += 3
        elif word == b"BYRADIUS" and left >= 2 and isinstance(search.shape, Circle | None):
            search.shape, search.metres = _circle(words[at + 1], words[at + 2])
            at += 3
        elif word == b"BYBOX" and left >= 3 and isinstance(search.shape, Box | None):
            search.shape, search.metres = _box(words[at + 1], words[at + 2], words[at + 3])
            at += 4
        elif word == b"BYPOLYGON" and left and search.shape is None and search.center is None:
            polygon, step = _polygon(words[at + 1 :])
            search.shape, search.center = polygon, polygon.center
            at += 1 + step
        else:
            raise errors.syntax()
    search.check("GEOSEARCHSTORE")
    name = errors.quoted(args[0])
    if search.center is None:
        raise errors.generic(f"exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}")
    if search.shape is None:
        raise errors.generic(f"exactly one of BYRADIUS and BYBOX can be specified for {name}")
    return search.execute(db, ctx, b"geosearchstore")


_RADIUS_COMPLEXITY: Final = "O(N+log(M)) for M members, N of them near the area"
_SEARCH_SYNTAX: Final = (
    "(from: FROMMEMBER member | FROMLONLAT (longitude_latitude: longitude:double latitude:double)) "
    f"(by: (circle: BYRADIUS radius:double ({_UNITS})) "
    f"| (box: BYBOX width:double height:double ({_UNITS})) "
    "| (polygon: BYPOLYGON num-vertices:integer (vertices: longitude:double latitude:double)...)@9.0.0) "
    "[order: ASC | DESC] [count: COUNT count:integer [ANY]]"
)
_UNITS_HISTORY: Final = "7.0.0 Accepts units in upper case"
_POLYGON_HISTORY: Final = "9.0.0 Accepts `BYPOLYGON`, which needs no centre"


@_geo_read(
    "GEOSEARCH",
    arity=-7,
    since="6.2.0",
    summary="Find the members in an area",
    complexity=_RADIUS_COMPLEXITY,
    syntax=f"key {_SEARCH_SYNTAX} [WITHCOORD] [WITHDIST] [WITHHASH]",
    history=(_UNITS_HISTORY, _POLYGON_HISTORY),
)
def geosearch(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _search(db, args, ctx, 1, None)


@command(
    "GEOSEARCHSTORE",
    arity=-8,
    flags="write denyoom",
    keys=(1, 2, 1),
    group="geo",
    since="6.2.0",
    key_specs=(KeySpec(1, 0, 1, ("OW", "update")), KeySpec(2, 0, 1, ("RO", "access"))),
    summary="Store the members in an area as another sorted set",
    complexity=_RADIUS_COMPLEXITY,
    syntax=f"destination:key source:key#1 {_SEARCH_SYNTAX} [STOREDIST]",
    history=(_UNITS_HISTORY, _POLYGON_HISTORY),
)
def geosearchstore(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _search(db, args, ctx, 2, args[1])


# --- GEORADIUS ---


def _radius(db: Db, args: list[bytes], ctx: Context, *, by_member: bool, stores: bool) -> Reply:
    search = _Search(db, args[1])
    at = 5 if by_member else 6
    if not by_member:
        search.center = _parse_point(args[2], args[3])
    elif search.value is not None:
        search.center = search.member_point(args[2])
    if search.center is not None:
        search.shape, search.metres = _circle(args[at - 2], args[at - 1])
    while at < len(args):
        if step := search.read_common(args, at):
            at += step
        elif stores and args[at].upper() in (b"STORE", b"STOREDIST") and at + 1 < len(args):
            search.stores_distance = args[at].upper() == b"STOREDIST"
            search.target = args[at + 1]
            at += 2
        else:
            raise errors.syntax()
    search.check("STORE option in GEORADIUS")
    return search.execute(db, ctx, b"georadiusstore")


def _radius_keys(args: Sequence[bytes]) -> list[bytes]:
    """Returns the keys of a GEORADIUS: the source, and the destination of the last STORE or STOREDIST, if any."""
    at, targets = 5, []
    while at + 1 < len(args):
        if args[at].upper() in (b"STORE", b"STOREDIST"):
            at += 1
            targets = [args[at]]
        at += 1
    return [args[1], *targets]


def _radius_specs(first: int) -> tuple[KeySpec, ...]:
    stored = (KeySpec(first, 0, 1, ("OW", "update"), keyword=word) for word in ("STORE", "STOREDIST"))
    return KeySpec(1, 0, 1, ("RO", "access")), *stored


_RADIUS: Final = f"radius:double ({_UNITS}) [WITHCOORD] [WITHDIST] [WITHHASH] "
_AROUND: Final = f"key longitude:double latitude:double {_RADIUS}"
_AROUND_MEMBER: Final = f"key member {_RADIUS}"
_ANY: Final = "[count: COUNT count:integer [ANY]@6.2.0] [order: ASC | DESC]"
_ANY_MEMBER: Final = "[count: COUNT count:integer [ANY]] [order: ASC | DESC]"
_STORE: Final = " [STORE key#1] [STOREDIST key#2]"
_ANY_HISTORY: Final = "6.2.0 Accepts `ANY` with `COUNT`"


@command(
    "GEORADIUS",
    arity=-6,
    flags="write denyoom movablekeys",
    keys=(1, 1, 1),
    key_specs=_radius_specs(6),
    keys_of=_radius_keys,
    group="geo",
    since="3.2.0",
    summary="Find or store the members in a circle",
    complexity=_RADIUS_COMPLEXITY,
    syntax=_AROUND + _ANY + _STORE,
    history=(_ANY_HISTORY, _UNITS_HISTORY),
    deprecated="6.2.0 `GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` argument",
)
def georadius(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _radius(db, args, ctx, by_member=False, stores=True)


@_geo_read(
    "GEORADIUS_RO",
    arity=-6,
    since="3.2.10",
    summary="Find the members in a circle",
    complexity=_RADIUS_COMPLEXITY,
    syntax=_AROUND + _ANY,
    history=(_ANY_HISTORY,),
    deprecated="6.2.0 `GEOSEARCH` with the `BYRADIUS` argument",
)
def georadius_ro(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _radius(db, args, ctx, by_member=False, stores=False)


@command(
    "GEORADIUSBYMEMBER",
    arity=-5,
    flags="write denyoom movablekeys",
    keys=(1, 1, 1),
    key_specs=_radius_specs(5),
    keys_of=_radius_keys,
    group="geo",
    since="3.2.0",
    summary="Find or store the members within a radius of a member",
    complexity=_RADIUS_COMPLEXITY,
    syntax=_AROUND_MEMBER + _ANY_MEMBER + _STORE,
    history=(_UNITS_HISTORY,),
    deprecated="6.2.0 `GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` and `FROMMEMBER` arguments",
)
def georadiusbymember(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _radius(db, args, ctx, by_member=True, stores=True)


@_geo_read(
    "GEORADIUSBYMEMBER_RO",
    arity=-5,
    since="3.2.10",
    summary="Find the members within a radius of a member",
    complexity=_RADIUS_COMPLEXITY,
    syntax=_AROUND_MEMBER + _ANY_MEMBER,
    deprecated="6.2.0 `GEOSEARCH` with the `BYRADIUS` and `FROMMEMBER` arguments",
)
def georadiusbymember_ro(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _radius(db, args, ctx, by_member=True, stores=False)
