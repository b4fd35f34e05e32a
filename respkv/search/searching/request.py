"""Parses FT.SEARCH, and checks what can be checked without the index definition."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.replies import errors
from respkv.search.declaring import read_language
from respkv.search.excerpt import Excerpt
from respkv.search.index.scoring import DEFAULT_SCORER, Statistics, uses_terms
from respkv.search.query.parser import parse_number, parse_query, read_dialect, read_geo_filter, read_params
from respkv.search.query.tree import Circle, Everything, Query, Range
from respkv.search.searching.highlighting import Markup
from respkv.search.searching.limits import ARGUMENTS_MAX, FILTERS_MAX, check_fields, exceeded
from respkv.search.words import Words, unsupported

_UNSUPPORTED: Final = frozenset(
    b"BM25STD_TANH_FACTOR EXPANDER EXPLAINSCORE PAYLOAD WITHCURSOR WITHPAYLOADS WITHRAWIDS".split()
)
_FLAGS: Final = {
    b"VERBATIM": ("verbatim", True),
    b"NOSTOPWORDS": ("keeps_stopwords", True),
    b"NOCONTENT": ("with_content", False),
    b"WITHSCORES": ("with_scores", True),
    b"WITHSORTKEYS": ("with_sort_keys", True),
}


@dataclass(slots=True)
class Request:
    """A parsed FT.SEARCH.

    Attributes:
        keys: the keys of INKEYS, or None for all documents.
        returned: the source of each field of RETURN, by its name in the reply. It is empty for all fields.
        statistics: in a second pass, those by which all shards and the client's node compute scores.
        excerpt: None unless the client's node can take the passes for a deep page.
        expands: whether the format is EXPAND.
    """

    query: Query = field(default_factory=Everything)
    dialect: int = 1
    verbatim: bool = False
    keeps_stopwords: bool = False
    language: str | None = None
    scorer: str = DEFAULT_SCORER
    filters: list[Range | Circle] = field(default_factory=list)
    keys: list[bytes] | None = None
    sort_by: bytes | None = None
    descending: bool = False
    offset: int = 0
    count: int = 10
    with_content: bool = True
    with_scores: bool = False
    with_sort_keys: bool = False
    returned: dict[bytes, bytes] = field(default_factory=dict)
    markup: Markup = field(default_factory=Markup)
    expands: bool = False
    timeout_ms: int | None = None
    statistics: Statistics | None = None
    excerpt: Excerpt | None = None
    tunables: Tunables = DEFAULT_TUNABLES

    @property
    def end(self) -> int:
        """The position after the page."""
        return self.offset + self.count if self.count else 0


def parse(
    args: list[bytes], this_pass: Statistics | Excerpt | None = None, tunables: Tunables = DEFAULT_TUNABLES
) -> Request:
    """Parses the whole command except the index's name. The client's node adds `this_pass`. Raises RespError."""
    if len(args) > ARGUMENTS_MAX:
        raise exceeded(f"{ARGUMENTS_MAX} arguments", "use fewer keys or parameters")
    words = Words(args, 2)
    request = Request(tunables=tunables)
    if isinstance(this_pass, Excerpt):
        request.statistics, request.excerpt = this_pass.statistics, this_pass
    else:
        request.statistics = this_pass
    text = words.take("the query")
    params: dict[bytes, bytes] = {}
    fields: tuple[bytes, ...] = ()
    slop, in_order = -1, False
    while words:
        if words.accept(b"PARAMS"):
            params |= read_params(words)
        elif words.accept(b"DIALECT"):
            request.dialect = read_dialect(words)
            if request.expands and request.dialect < 3:  # as in Redis, an earlier DIALECT is not checked
                raise errors.generic("EXPAND format requires dialect 3 or greater")
        elif words.accept(b"TIMEOUT"):
            request.timeout_ms = words.integer("TIMEOUT")
        elif words.accept(b"INFIELDS"):
            fields = tuple(dict.fromkeys(words.counted("INFIELDS")))
            check_fields(len(fields), "INFIELDS")
        elif words.accept(b"SLOP"):
            slop = words.integer("SLOP", -(1 << 31), (1 << 31) - 1)
        elif words.accept(b"INORDER"):
            in_order = True
        else:
            _read_option(request, words)
    if len(request.filters) > FILTERS_MAX:
        raise exceeded(f"{FILTERS_MAX} FILTER options", "put the ranges in the query")
    request.query = parse_query(text, params, request.dialect, fields, slop=slop, in_order=in_order)
    return request


def _read_option(request: Request, words: Words) -> None:
    word = words.take("an option")
    match word.upper():
        case keyword if keyword in _FLAGS:
            setattr(request, *_FLAGS[keyword])
        case b"LANGUAGE":
            request.language = read_language(words)
        case b"SCORER":
            request.scorer = errors.quoted(words.take("SCORER"))
            uses_terms(request.scorer)  # refuses a scorer that is not supported
        case b"FILTER" | b"GEOFILTER" as keyword:
            request.filters.append(_read_filter(words) if keyword == b"FILTER" else read_geo_filter(words))
        case b"INKEYS":
            request.keys = words.counted("INKEYS")
        case b"SORTBY":
            _read_sort_by(request, words)
        case b"WITHCOUNT" | b"WITHOUTCOUNT":
            pass  # the total is always exact, which satisfies both
        case b"LIMIT":
            request.offset, request.count = words.integer("LIMIT"), words.integer("LIMIT")
        case b"RETURN":
            _read_return(request, words)
        case b"HIGHLIGHT":
            request.markup.read_highlight(words)
        case b"SUMMARIZE":
            request.markup.read_summarize(words)
        case b"FORMAT":
            request.expands = _expands(words)
        case keyword if keyword in _UNSUPPORTED:
            raise unsupported(keyword)
        case _:
            raise errors.generic(f"Unknown argument `{errors.quoted(word)}`")


def _expands(words: Words) -> bool:
    if not words:
        raise errors.generic("Need an argument for FORMAT")
    if (name := words.take("FORMAT")).upper() not in (b"STRING", b"EXPAND"):
        raise errors.generic(f"FORMAT {errors.quoted(name)} is not supported")
    return name.upper() == b"EXPAND"


def _read_filter(words: Words) -> Range:
    if not words.peek(2):
        raise errors.generic("FILTER requires 3 arguments")
    name = words.take("FILTER")
    (low, excludes_low), (high, excludes_high) = _bound(words.take("FILTER")), _bound(words.take("FILTER"))
    return Range(name, low, high, excludes_low, excludes_high)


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
    if words.peek() == b"MAX":
        raise errors.generic("SORTBY MAX is not supported by FT.SEARCH")


def _read_return(request: Request, words: Words) -> None:
    items = Words(words.counted("RETURN"))
    if not items:
        request.with_content = False
    while items:
        source = items.take("RETURN")
        name = source
        if items.accept(b"AS"):
            if not items:
                raise errors.generic("Bad arguments for AS: RETURN path AS name - must be accompanied with NAME")
            if (name := items.take("AS")).upper() == b"AS":
                raise errors.generic("Alias for RETURN cannot be `AS`")
        request.returned.setdefault(name, source)
        check_fields(len(request.returned), "RETURN")
