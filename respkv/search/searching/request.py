"""Parses FT.SEARCH, and checks what can be checked without the index definition."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

import msgspec

from respkv import errors
from respkv.search.declaring import read_language
from respkv.search.index.scoring import Statistics, uses_terms
from respkv.search.query.parser import parse_number, parse_query, read_params
from respkv.search.query.tree import Everything, Query, Range
from respkv.search.searching.limits import ARGUMENTS_MAX, FIELDS_MAX, FILTERS_MAX, exceeded
from respkv.search.words import Words, unsupported
from respkv.tunables import DEFAULT_TUNABLES, Tunables

_UNSUPPORTED: Final = frozenset(
    b"BM25STD_TANH_FACTOR EXPANDER EXPLAINSCORE FORMAT GEOFILTER HIGHLIGHT INORDER NOSTOPWORDS PAYLOAD SLOP SUMMARIZE "
    b"WITHCURSOR WITHPAYLOADS".split()
)


@dataclass(slots=True)
class Request:
    """A parsed FT.SEARCH.

    Attributes:
        keys: the keys of INKEYS, or None for all documents.
        returned: the source of each field of RETURN, by its name in the reply. It is empty for all fields.
        statistics: in a second pass, those by which all shards and the client's node compute scores.
    """

    query: Query = field(default_factory=Everything)
    dialect: int = 1
    verbatim: bool = False
    language: str | None = None
    scorer: str = "BM25STD"
    filters: list[Range] = field(default_factory=list)
    keys: list[bytes] | None = None
    sort_by: bytes | None = None
    descending: bool = False
    offset: int = 0
    count: int = 10
    with_content: bool = True
    with_scores: bool = False
    with_sort_keys: bool = False
    returned: dict[bytes, bytes] = field(default_factory=dict)
    timeout_ms: int | None = None
    statistics: Statistics | None = None
    tunables: Tunables = DEFAULT_TUNABLES

    @property
    def end(self) -> int:
        """The position after the page."""
        return self.offset + self.count if self.count else 0


def parse(args: list[bytes], statistics: bytes | None = None, tunables: Tunables = DEFAULT_TUNABLES) -> Request:
    """Parses the whole command except the index's name, and the statistics of a second pass. Raises RespError."""
    if len(args) > ARGUMENTS_MAX:
        raise exceeded(f"{ARGUMENTS_MAX} arguments", "use fewer keys or parameters")
    words = Words(args, 2)
    request = Request(statistics=None if statistics is None else _decoded(statistics), tunables=tunables)
    text = words.take("the query")
    params: dict[bytes, bytes] = {}
    fields: tuple[bytes, ...] = ()
    while words:
        if words.accept(b"PARAMS"):
            params |= read_params(words)
        elif words.accept(b"DIALECT"):
            request.dialect = words.integer("DIALECT", 1, 4)
        elif words.accept(b"TIMEOUT"):
            request.timeout_ms = words.integer("TIMEOUT")
        elif words.accept(b"INFIELDS"):
            fields = tuple(dict.fromkeys(words.counted("INFIELDS")))
            _check_fields(len(fields), "INFIELDS")
        else:
            _read_option(request, words)
    request.query = parse_query(text, params, request.dialect, fields)
    return request


def _decoded(statistics: bytes) -> Statistics:
    try:
        return msgspec.msgpack.decode(statistics, type=Statistics)
    except msgspec.DecodeError:
        raise errors.syntax() from None


def _read_option(request: Request, words: Words) -> None:
    word = words.take("an option")
    match word.upper():
        case b"VERBATIM":
            request.verbatim = True
        case b"LANGUAGE":
            request.language = read_language(words)
        case b"SCORER":
            request.scorer = errors.quoted(words.take("SCORER"))
            uses_terms(request.scorer)  # refuses a scorer that is not supported
        case b"FILTER":
            _read_filter(request, words)
        case b"INKEYS":
            request.keys = words.counted("INKEYS")
        case b"SORTBY":
            _read_sort_by(request, words)
        case b"WITHCOUNT" | b"WITHOUTCOUNT":
            pass  # the total is always exact, which satisfies both
        case b"LIMIT":
            request.offset, request.count = words.integer("LIMIT"), words.integer("LIMIT")
        case b"NOCONTENT":
            request.with_content = False
        case b"WITHSCORES":
            request.with_scores = True
        case b"WITHSORTKEYS":
            request.with_sort_keys = True
        case b"RETURN":
            _read_return(request, words)
        case keyword if keyword in _UNSUPPORTED:
            raise unsupported(keyword)
        case _:
            raise errors.generic(f"Unknown argument `{errors.quoted(word)}`")


def _read_filter(request: Request, words: Words) -> None:
    if len(request.filters) == FILTERS_MAX:
        raise exceeded(f"{FILTERS_MAX} FILTER options", "put the ranges in the query")
    name = words.take("FILTER")
    (low, excludes_low), (high, excludes_high) = _bound(words.take("FILTER")), _bound(words.take("FILTER"))
    request.filters.append(Range(name, low, high, excludes_low, excludes_high))


def _bound(text: bytes) -> tuple[float, bool]:
    value = parse_number(text.removeprefix(b"(").decode("latin-1")) if len(text) <= 400 else None
    if value is None:
        raise errors.generic(f"Bad arguments for FILTER: `{errors.quoted(text)}` is not a number")
    return value, text.startswith(b"(")


def _read_sort_by(request: Request, words: Words) -> None:
    if request.sort_by is not None:
        raise errors.generic("Multiple SORTBY steps are not allowed")
    request.sort_by = words.take("SORTBY").removeprefix(b"@")
    request.descending = not words.accept(b"ASC") and words.accept(b"DESC")


def _read_return(request: Request, words: Words) -> None:
    items = Words(words.counted("RETURN"))
    if not items:
        request.with_content = False
    while items:
        source = items.take("RETURN")
        request.returned.setdefault(items.take("AS") if items.accept(b"AS") else source, source)
        _check_fields(len(request.returned), "RETURN")


def _check_fields(count: int, option: str) -> None:
    if count > FIELDS_MAX:
        raise exceeded(f"{FIELDS_MAX} fields in {option}", "name fewer fields")
