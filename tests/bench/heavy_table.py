"""The rows of `python -m tests.bench heavy`. Their templates are those of `tests.bench.request_table`."""

from tests.bench.heavy import Case, Keys, Memory, Requests, Shell, Transfer
from tests.bench.request_table import repeat

_STRINGS = Keys("SET %k %v100", 100_000)
_HASHES = Keys("HSET %k " + repeat("field{n} %v20", 10), 20_000)
_LISTS = Keys("RPUSH %k " + repeat("%v20", 10), 20_000)
_FEW_STRINGS = Keys(_STRINGS.fill, 20_000)
_MEMBERS = 10_000

_ITEMS = ",".join(f'{{"id":{n},"name":"item-{n}","price":{n % 97}.5,"tags":["a","b"]}}' for n in range(1000))
_ORDER = f'{{"items":[{_ITEMS}]}}'
_PRODUCT = "HSET %k name common,word%i kind kind%i price %r"
_INDEX = "FT.CREATE products SCHEMA name TEXT kind TAG price NUMERIC"
_SORTED_PRODUCTS = Keys(f"{_PRODUCT} ; RPUSH app:ids %i", _MEMBERS)


def _pipeline(command: str, fill: str = "") -> Requests:
    """Sixteen commands for keys that no earlier request has used."""
    return Requests(repeat(command + " ;", 16), Keys(repeat(fill + " ;", 16), 1200), count=300)


def _large(template: str, fill: str, count: int = 4) -> Requests:
    return Requests(template, Keys(fill, _MEMBERS), count)


def _json(template: str) -> Requests:
    """Redis may lack the JSON module, so it gets or sets the document's text instead."""
    plain = Requests(f"SET %k {_ORDER}" if template.startswith("JSON.SET") else "GET %k", Keys(f"SET %k {_ORDER}", 20))
    return Requests(template, Keys(f"JSON.SET %k $ {_ORDER}", 20), count=50, stand_in=plain)


def _search(template: str, stand_in: str, count: int) -> Requests:
    """Redis may lack the search module, so it reads as many hashes with SORT instead."""
    return Requests(template, Keys(_PRODUCT, _MEMBERS, _INDEX), count, stand_in=Requests(stand_in, _SORTED_PRODUCTS))


CASES: dict[str, Case] = {
    **{
        f"{tool}-{kind}": Transfer(tool, keys)
        for kind, keys in (("strings", _STRINGS), ("hashes", _HASHES))
        for tool in ("pipe", "import", "restore", "export")
    },
    "shell-ping": Shell(),
    "info": Requests("SET %k 1 | INFO", _FEW_STRINGS, count=20, clients=1),
    "info-many-clients": Requests("INFO", count=1, clients=1, bystanders=5000),
    "dbsize": Requests("SET %k 1 | DBSIZE", _FEW_STRINGS, count=20, clients=1),
    "randomkey": Requests("SET %k 1 | RANDOMKEY", _FEW_STRINGS, count=20, clients=1),
    "memory-stats": Requests("MEMORY STATS", _FEW_STRINGS, count=20),
    "config-get": Requests("CONFIG GET maxmemory"),
    "pipeline-ping": _pipeline("PING"),
    "pipeline-get": _pipeline("GET %k:{n}", "SET %k:{n} %v100"),
    "pipeline-incr": _pipeline("INCR %k:{n}"),
    "pipeline-hset": _pipeline("HSET %k:{n} field7 %v20", _HASHES.fill.replace("%k", "%k:{n}")),
    "pipeline-hgetall": _pipeline("HGETALL %k:{n}", _HASHES.fill.replace("%k", "%k:{n}")),
    "pipeline-blpop": _pipeline("BLPOP %k:{n} 5", "RPUSH %k:{n} " + repeat("%v20", 10)),
    "pipeline-set-wait": _pipeline("SET %k:{n} %v100 ; WAIT 0 0"),
    "large-get": Requests("GET %k", Keys("SET %k %v100000", 50)),
    "large-hgetall": _large("HGETALL app:a", "HSET app:a field%i %v20"),
    "large-sinter": _large("SINTER app:a app:b", "SADD app:a m%i ; SADD app:b m%i1"),
    "large-geosearch": _large(
        "GEOSEARCH app:a FROMMEMBER m%i BYBOX 10 10 km ASC WITHDIST", "GEOADD app:a 13.%r 52.%r m%i", 20
    ),
    "large-pfcount": _large("PFCOUNT app:a app:b", "PFADD app:a %v8 ; PFADD app:b %v8", 50),
    "large-pfadd": Requests("PFADD app:a " + repeat("%v36", 100), Keys("PFADD app:a %v8", _MEMBERS), count=50),
    "large-hscan": _large("HSCAN app:a 0 COUNT 1000", "HSET app:a field%i %v20", 20),
    "large-keys": Requests("KEYS app:key:123*", _FEW_STRINGS, count=4),
    "large-scan-type": Requests("SCAN 0 TYPE hash COUNT 1000", _FEW_STRINGS, count=20),
    "bytes-hash": Memory(_HASHES),
    "bytes-list": Memory(_LISTS),
    "json-set": _json(f"JSON.SET %k $ {_ORDER}"),
    "json-filter": _json("JSON.GET %k $.items[?(@.id==%i)]"),
    "search-page": _search(
        "FT.SEARCH products common LIMIT 0 100",
        "SORT_RO app:ids BY nosort LIMIT 0 100 " + " ".join(f"GET app:key:*->{n}" for n in ("name", "kind", "price")),
        20,
    ),
    "search-aggregate": _search(
        "FT.AGGREGATE products * LOAD 1 @price SORTBY 1 @price TIMEOUT 0",
        "SORT_RO app:ids BY app:key:*->price LIMIT 0 10",
        2,
    ),
    "search-functions": _search(
        "FT.AGGREGATE products * APPLY timefmt(day(@price)) AS day GROUPBY 1 @day REDUCE COUNT 0 TIMEOUT 0",
        "SORT_RO app:ids BY app:key:*->price LIMIT 0 10",
        2,
    ),
}


def choose(only: str) -> dict[str, Case]:
    """Returns the rows whose names contain one of the comma-separated words; none selects all. Raises ValueError."""
    chosen: dict[str, Case] = {}
    for word in map(str.strip, only.split(",")):
        if not (matches := {name: case for name, case in CASES.items() if word in name}):
            raise ValueError(f"no row has {word} in its name; there are {', '.join(CASES)}")
        chosen |= matches
    return chosen
