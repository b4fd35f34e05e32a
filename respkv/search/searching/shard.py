"""Finds and loads the hits of one shard."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec
from pyroaring import BitMap

from respkv.documents.paths import compile_path
from respkv.keyspace.suspension import in_chunks, sorted_in_chunks
from respkv.replies import errors
from respkv.search.aggregate.steps import KEY
from respkv.search.aggregate.values import to_text
from respkv.search.index.ordering import Order
from respkv.search.index.scoring import Evidence, Statistics
from respkv.search.loading import Absent, expanded, expanded_number, load, load_all, returned
from respkv.search.query.tree import Nearest
from respkv.search.schema import AnyField, Definition, TextField, VectorField
from respkv.search.searching import limits
from respkv.search.searching.contenders import contenders
from respkv.search.searching.highlighting import Highlighter
from respkv.search.searching.request import Request
from respkv.search.view import View
from respkv.search.words import unsupported

SortValue = float | bytes | None

_NO_FIELDS: Final = msgspec.msgpack.encode({})
_DEEP_OFFSET_MIN: Final = 200
_SAMPLE_HITS: Final = 128
_SAMPLE_STEP_MIN: Final = 64  # a hit of the sample costs about as much as this many others


class Hit(msgspec.Struct, array_like=True, gc=False):
    """One document of a shard result.

    Attributes:
        distance: from the vector of a KNN query, and 0 for any other query.
        fields: a MessagePack map, which stays encoded unless the hit is on the page.
        size_bytes: what the hit counts toward the limit on the size of a result.
        nulls: the position and name of each field that is a JSON null. `fields` omits these.
    """

    key: bytes
    sort_value: SortValue
    distance: float
    evidence: Evidence
    fields: bytes
    size_bytes: int
    nulls: tuple[tuple[int, bytes], ...] = ()

    def content(self) -> dict[Any, Any]:
        """The fields of the reply."""
        fields: dict[bytes, Any] = msgspec.msgpack.decode(self.fields)
        if not self.nulls:
            return fields
        items = list(fields.items())
        for at, name in self.nulls:
            items.insert(at, (name, None))
        return dict(items)


class ShardResult(msgspec.Struct, array_like=True):
    """`total` counts the shard's matching documents. `hits` are in no particular order.

    `cutoff` is the best score, by the shard's `statistics`, of those left out that could be on the page, if any.
    In an excerpt (`paging`), the hits are at the position `start` and at each `step` after it. A `step` of 0 means that
    the shard needs the statistics of all shards first.
    """

    total: int
    hits: list[Hit]
    statistics: Statistics
    cutoff: float | None
    start: int = 0
    step: int | None = None


def run(request: Request, view: View) -> ShardResult:
    """Raises RespError if the request does not fit the index or exceeds a limit."""
    _validate(request, view)
    return _Search(request, view).result()


def _validate(request: Request, view: View) -> None:
    """Rejects a malformed path even if no document matches, so that all shards agree."""
    definition = view.index.definition
    if request.expands and not definition.on_json:
        raise errors.generic("EXPAND format is only supported with JSON")
    if request.markup and definition.no_highlight:
        raise errors.generic("Cannot use highlight/summarize because the index was created with NOHL")
    if request.markup and definition.on_json and (not request.returned or request.dialect > 2 or request.expands):
        raise unsupported("HIGHLIGHT or SUMMARIZE of JSON without RETURN, or from DIALECT 3 on,")
    for name in request.markup.named:
        is_returned = not request.returned or name in request.returned
        if is_returned and _field_returned_as(name, request, definition) is None:
            raise errors.generic(f"No such property `{errors.quoted(name)}`")
    for source in request.returned.values():
        if definition.on_json and source.startswith(b"$") and definition.field_named(source) is None:
            compile_path(source)
            view.check()


def _field_returned_as(name: bytes, request: Request, definition: Definition) -> AnyField | None:
    """RETURN may select a field by its name or by its identifier."""
    source = request.returned.get(name)
    by_identifier = (field for field in definition.fields if field.identifier == source)
    return definition.field_named(name if source is None else source) or next(by_identifier, None)


def _eligible(request: Request, view: View) -> BitMap:
    """The documents that INKEYS, FILTER and GEOFILTER admit."""
    among = view.visible
    if request.keys is not None:
        numbers = (view.index.number_of(key) for chunk in in_chunks(request.keys, view.check) for key in chunk)
        among = among & BitMap([number for number in numbers if number is not None])
    for bounds in request.filters:
        among = view.index.select(bounds, among, view.check, dialect=request.dialect).numbers
    return among


class _Search:
    def __init__(self, request: Request, view: View) -> None:
        self._request = request
        self._tunables = request.tunables
        self._view = view
        self._definition = view.index.definition
        needs_scores = request.count > 0 and (request.with_scores or request.sort_by is None)
        self._selection = view.index.select(
            request.query,
            _eligible(request, view),
            view.check,
            verbatim=request.verbatim,
            language=request.language,
            keeps_stopwords=request.keeps_stopwords,
            scorer=request.scorer if needs_scores else None,
            shows_scores=request.with_scores,
            dialect=request.dialect,
            visible=view.visible,
            before_slow_work=view.before_slow_work,
        )
        self._distances = self._selection.distances
        self._nearest = self._distances[request.query.alias] if isinstance(request.query, Nearest) else None
        self._sort_field = self._find_sort_field()
        self._sources = self._find_sources()
        self._has_named_fields = bool(self._sources or request.markup.named or request.expands)
        self._needs_content = not request.returned or not self._distances.keys() >= set(self._sources.values())
        self._format = expanded_number if request.expands else to_text
        self._with_content = request.with_content
        self._hit_bytes = 0
        self._highlighter = (
            Highlighter(request.markup, view.index.language, request.tunables, view.check) if request.markup else None
        )

    def _find_sort_field(self) -> AnyField | None:
        """None without SORTBY, and if it names a distance."""
        name = self._request.sort_by
        if name is None or name in self._distances:
            return None
        field = self._definition.field_named(name)
        if field is None:
            raise errors.generic(f"Property `{errors.quoted(name)}` not loaded nor in schema")
        if isinstance(field, VectorField):
            raise unsupported("SORTBY on a VECTOR field")
        return field

    def _find_sources(self) -> dict[bytes, bytes]:
        """The source of each named field of the reply. As in Redis, the distances and the field of SORTBY are first."""
        request = self._request
        names = [request.query.alias] if isinstance(request.query, Nearest) else []
        names += [*self._distances] if request.sort_by is None else [*self._distances, request.sort_by]
        return {name: name for name in names if name in request.returned or not request.returned} | request.returned

    def result(self) -> ShardResult:
        selection, view = self._selection, self._view
        total = len(selection.numbers)
        count = min(self._request.end, total)
        limits.check_position(count, self._tunables)
        if (positions := self._excerpt(count)) is not None:
            if self._lacks_statistics:
                return ShardResult(total, [], selection.statistics, None, step=0)
            numbers = view.index.at_positions(selection.numbers, self._orders(), positions, view.check)
            hits = self._all_hits(numbers)
            return ShardResult(total, hits, selection.statistics, None, positions.start, positions.step)
        limits.check_page(0, count, self._tunables)
        if self._lacks_statistics and 0 < count < total:
            return self._provisional_result(count)
        hits = self._all_hits(self._candidates(count) if count else [])
        return ShardResult(total, hits, selection.statistics, None)

    def _excerpt(self, count: int) -> range | None:
        """The positions to return for a deep page, or None if the shard returns its first `count` documents."""
        request, excerpt = self._request, self._request.excerpt
        if self._nearest is not None or not request.count:
            return None
        if self._view.is_only_shard and request.offset:
            limits.check_page(request.offset, count, self._tunables)
            return range(min(request.offset, count), count)
        if excerpt is None or request.offset < _DEEP_OFFSET_MIN:
            return None
        self._with_content = request.with_content and excerpt.with_content
        if excerpt.positions is None:
            return range(0, count, max(count // _SAMPLE_HITS, _SAMPLE_STEP_MIN))
        start, stop = excerpt.positions
        # Besides the page, an excerpt holds its margins and the uncertainty of the samples.
        limits.check_page(0, (min(stop, count) - start) // 2, self._tunables)
        return range(start, stop)

    def _provisional_result(self, count: int) -> ShardResult:
        """The best hits by this shard's statistics. A second pass costs less than finding and loading contenders."""
        selection, view = self._selection, self._view
        if view.may_repeat:
            hits_max = count
            numbers = view.index.first(selection.numbers, selection.by_score(view.check), count + 1, view.check)
        else:
            hits_max = count + self._tunables.search_surplus_max
            numbers = contenders(selection, count, hits_max, view)
        evidence = dict(zip(numbers, selection.evidence(numbers, view.check), strict=True))
        ranked = [(selection.score(each, view.check), number) for number, each in evidence.items()]
        ranked = sorted_in_chunks(ranked, view.check, lambda each: (-each[0], view.index.key_of(each[1])))
        numbers = [number for _, number in ranked[:hits_max]]
        hits = self._hits(numbers, [evidence[number] for number in numbers])
        cutoff = ranked[len(hits)][0] if len(hits) < len(ranked) else None
        return ShardResult(len(selection.numbers), hits, selection.statistics, cutoff)

    # --- order

    @property
    def _depends_on_terms(self) -> bool:
        return self._selection.statistics.has_terms and self._selection.statistics.document_score > 0

    @property
    def _lacks_statistics(self) -> bool:
        """Whether the order depends on statistics that this shard does not have."""
        request = self._request
        is_by_score = self._nearest is None and request.sort_by is None and self._depends_on_terms
        has_statistics = self._view.is_only_shard or request.statistics is not None
        return is_by_score and not has_statistics

    def _candidates(self, count: int) -> list[int]:
        """The documents that may be among the first `count` of all shards."""
        request, selection, view = self._request, self._selection, self._view
        if count == len(selection.numbers):
            return list(selection.numbers)
        if isinstance(request.query, Nearest):
            by_distance = request.sort_by == request.query.alias and not request.descending
            if not (by_distance or (request.sort_by is None and not self._depends_on_terms)):
                return list(selection.numbers)  # any of these may be displaced by a nearer document of another shard
            orders = [selection.by_distance(request.query.alias)]
        else:
            orders = self._orders()
        return view.index.first(selection.numbers, orders, count, view.check)

    def _orders(self) -> list[Order]:
        request, field, index = self._request, self._sort_field, self._view.index
        if request.sort_by is None:
            return self._selection.by_score(self._view.check, request.statistics)
        if field is None:
            return [self._selection.by_distance(request.sort_by, descending=request.descending)]
        if isinstance(field, TextField) and not field.sortable:
            return index.orders_by_text(field, request.descending, self._sort_values)
        return [index.order_by(field, request.descending)]

    def _sort_values(self, numbers: list[int]) -> Iterator[SortValue]:
        return map(self._sort_value, self._view.in_windows(numbers))

    def _sort_value(self, number: int) -> SortValue:
        field, view = self._sort_field, self._view
        if field is None:
            return None if self._request.sort_by is None else self._distances[self._request.sort_by].get(number)
        if view.index.column(field) is not None:
            return view.index.sort_value(field, number)
        view.check()
        text = load(self._definition, view.content(view.index.key_of(number)), field.name, 2, view.check)
        return text and text[: limits.SORTED_TEXT_BYTES_MAX]

    # --- loading

    def _all_hits(self, numbers: list[int]) -> list[Hit]:
        hits = self._hits(numbers, self._selection.evidence(numbers, self._view.check))
        if len(hits) < len(numbers):
            raise limits.too_large(self._tunables)
        return hits

    def _hits(self, numbers: list[int], evidence: list[Evidence]) -> list[Hit]:
        """Loads as many of `numbers` as fit into the limit on the size of a result."""
        hits: list[Hit] = []
        size_bytes = 0
        for hit in map(self._hit, self._view.in_windows(numbers), evidence):
            size_bytes += hit.size_bytes
            if size_bytes > self._tunables.search_result_bytes_max:
                break
            hits.append(hit)
        return hits

    def _hit(self, number: int, evidence: Evidence) -> Hit:
        self._view.check()
        key = self._view.index.key_of(number)
        sort_value = self._sort_value(number)
        self._hit_bytes = len(key) + (len(sort_value) if isinstance(sort_value, bytes) else 0)
        self._hit_bytes += len(evidence.hits) * limits.FIELD_OVERHEAD_BYTES
        distance = 0.0 if self._nearest is None else self._nearest[number]
        if not self._with_content:
            return Hit(key, sort_value, distance, evidence, _NO_FIELDS, self._hit_bytes)
        fields = self._fields(number, key)
        nulls: tuple[tuple[int, bytes], ...] = ()
        if None in fields.values():
            nulls = tuple((at, name) for at, name in enumerate(fields) if fields[name] is None)
            fields = {name: value for name, value in fields.items() if value is not None}
        return Hit(key, sort_value, distance, evidence, msgspec.msgpack.encode(fields), self._hit_bytes, nulls)

    def _charge(self, size_bytes: int, fields: int = 1) -> None:
        """Adds fields to the size of the hit that is being loaded."""
        self._hit_bytes += size_bytes + fields * limits.FIELD_OVERHEAD_BYTES
        if self._hit_bytes > self._tunables.search_result_bytes_max:
            raise limits.too_large(self._tunables)

    def _fields(self, number: int, key: bytes) -> dict[bytes, Any]:
        """The fields of the reply: the named ones, and then without RETURN all others."""
        request, view = self._request, self._view
        content = view.content(key) if self._needs_content else None
        terms = self._selection.matched_terms(number, view.check) if self._highlighter else set()
        hidden = self._definition.score_field  # as in Redis
        fields: dict[bytes, Any] = {}
        for name, value in self._named_fields(number, key, content) if self._has_named_fields else ():
            if name != hidden and value is not Absent.VALUE and name not in fields:
                fields[name] = shown = self._format(value) if type(value) is float else self._marked(name, value, terms)
                self._charge(len(name) + (len(shown) if type(shown) is bytes else 0))
        if request.returned or request.expands:
            return fields
        others = load_all(self._definition, content, request.dialect, view.check)
        for name in (*fields, hidden) if hidden else fields:
            others.pop(name, None)
        self._charge(0, len(others))  # this bounds the loops over them
        if self._highlighter:
            for chunk in in_chunks(others.items(), view.check):
                others.update({name: self._marked(name, value, terms) for name, value in chunk})
        self._charge(sum(map(len, [*others, *others.values()])), 0)
        return fields | others if fields else others

    def _marked(self, name: bytes, value: Any, terms: set[bytes]) -> Any:
        """Applies HIGHLIGHT and SUMMARIZE. As in Redis, a summary also shortens the strings that are not TEXT."""
        request = self._request
        if self._highlighter is None or type(value) is not bytes:
            return value
        if not request.returned and request.markup.named and name not in request.markup.named:
            return value
        field = _field_returned_as(name, request, self._definition)
        is_text = isinstance(field, TextField) and not field.no_index
        return self._highlighter.apply(name, value, terms if is_text else set())

    def _named_fields(self, number: int, key: bytes, content: Any) -> Iterator[tuple[bytes, Any]]:
        request, sources = self._request, self._sources
        if not request.returned and request.markup.named:
            sources = sources | {name: name for name in request.markup.named if content.get(name) is not None}
        for name, source in sources.items():
            if source in self._distances:
                yield name, self._distances[source].get(number, Absent.VALUE)
            else:
                value = self._value(number, content, source)
                yield name, key if value is Absent.VALUE and source == KEY else value
        if not request.returned and request.expands:
            yield b"$", self._value(number, content, b"$")

    def _value(self, number: int, content: Any, source: bytes) -> Any:
        request, check = self._request, self._view.check
        check()
        if request.expands:
            return expanded(self._definition, content, source, check, self._charge)
        if not request.returned and not self._definition.on_json:
            if (text := content.get(source)) is not None:
                return text  # the hash's own field of that name, unformatted
            if getattr(self._sort_field, "sortable", False):
                return Absent.VALUE if (value := self._sort_value(number)) is None else value
        return returned(self._definition, content, source, request.dialect, check)
