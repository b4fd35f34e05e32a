"""Runs the steps of a request up to its merge point on one shard.

Rows are made in two passes. The first loads only the properties that steps read, and decides which rows the shard
returns. The second loads the rest, for those rows alone.

The first pass works on batches. If a step has no vectorized form, the rows that the batch still has are made one by
one, so that large strings are never held for a whole batch. So are the rows with a JSON boolean, null or array, which
the index's columns cannot hold.

From dialect 3 on, a row shows all values of a JSON path as an array, but steps compute with the first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import UNSET

from respkv.documents.paths import compile_path
from respkv.keyspace.suspension import sorted_in_chunks
from respkv.replies import errors
from respkv.search.aggregate.batches import Batch, NotVectorized, is_numeric
from respkv.search.aggregate.groups import Groups, PartialGroup
from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.request import Request
from respkv.search.aggregate.steps import (
    KEY,
    Apply,
    Arrange,
    Filter,
    GroupBy,
    Load,
    LoadAll,
    Row,
    SortKey,
    Step,
    add_missing,
    rank_by,
)
from respkv.search.aggregate.values import Properties, Value, from_json, size_bytes, to_number
from respkv.search.arrays import CHUNK_ITEMS, Array, chunks, np, to_array, to_bitmap
from respkv.search.index.ordering import Order
from respkv.search.index.scoring import Evidence, Statistics
from respkv.search.loading import ARRAYS_DIALECT, load, load_all, printer_for
from respkv.search.schema import AnyField, Definition, GeoField, NumericField, TagField
from respkv.text.printable import printable

if TYPE_CHECKING:
    from respkv.search.view import View

_FEW_ROWS: Final = 10  # these are made faster one by one
_FULL_ARRAYS_MAX: Final = 16  # a request with more steps gets smaller batches, because each step may add an array


class ShardResult(msgspec.Struct, array_like=True):
    """Either `groups` or `rows`, which are in order. `total` counts the rows that reached the merge point.

    With ADDSCORES, `evidence` has an item for each row.
    """

    total: int
    rows: list[Row] = []
    groups: list[PartialGroup] = []
    evidence: list[Evidence] = []
    statistics: Statistics | None = None


def run(request: Request, view: View) -> ShardResult:
    """Raises RespError if a property is unknown, an expression fails or a limit is exceeded."""
    aggregation = _Aggregation(request, view)
    step = request.shared_step
    return aggregation.groups(step) if isinstance(step, GroupBy) else aggregation.first_rows(step)


class _Aggregation:
    def __init__(self, request: Request, view: View) -> None:
        self._request = request
        self._view = view
        self._definition = view.index.definition
        self._fields = self._definition.by_name
        self._verbatim = _verbatim_fields(self._definition)
        self._budget = Budget(view.check, limits=request.limits)
        self._selection = view.index.select(
            request.query,
            view.visible,
            view.check,
            verbatim=request.verbatim,
            scorer=request.scorer,
            dialect=request.dialect,
            visible=view.visible,
            before_slow_work=view.before_slow_work,
        )
        self._read = {name for step in request.steps for name in step.reads}
        read = {name for step in request.steps[: request.merge_point + 1] for name in step.reads}
        self._first_steps = [
            Load(tuple(each for each in step.sources if each.name in read))
            if isinstance(step, Load) and not step.is_implicit
            else step
            for step in request.steps[: request.merge_point]
            if not isinstance(step, LoadAll)
        ]
        self._second_steps = [step for step in request.steps[: request.merge_point] if not isinstance(step, Filter)]
        self._late_loads = [step for step in request.steps[request.merge_point :] if isinstance(step, Load | LoadAll)]
        self._shows_arrays = self._definition.on_json and request.dialect >= ARRAYS_DIALECT
        self._arrays = self._read_as_first_value() if self._shows_arrays else {}
        self._last_content: tuple[int, Any] = (-1, None)
        for step in request.steps:
            if isinstance(step, Load):
                self._validate(step)

    def groups(self, step: GroupBy) -> ShardResult:
        groups = Groups(step, self._budget)
        for batch in self._batches(step.reads):
            if isinstance(batch, Batch):
                groups.add_batch(batch)
            else:
                for number, properties in self._one_by_one(batch):
                    groups.add(Row(self._view.index.key_of(number), properties))
        return ShardResult(0, groups=groups.partial_groups())

    def first_rows(self, step: Arrange | None) -> ShardResult:
        """The rows that `step` could keep, or without one all rows."""
        excess = self._request.limits.rows + 1
        order, count = ((), excess) if step is None else (step.order, min(step.offset + step.count, excess))
        names = [key.name for key in order]
        first, total = list[tuple[bytes, int]](), 0
        for batch in self._batches(names):
            if isinstance(batch, Batch):
                positions = self._first_positions(batch, order, count)
                total += len(batch) - len(positions)
                found = batch.properties(names, positions)
                rows: Iterator[tuple[int, Properties]] = zip(batch.numbers[positions].tolist(), found, strict=True)
            else:
                rows = self._one_by_one(batch)
            for number, properties in rows:
                rank = rank_by(order, Row(self._view.index.key_of(number), properties), self._budget, sorts_nulls=True)
                first.append((rank, number))
                self._budget.hold(len(rank))
                self._budget.check_rows(min(count, len(first)))
                if len(first) > count + count // 4:
                    first = self._lowest(first, count)
                total += 1
        first = self._lowest(first, count)
        numbers = [number for _, number in first]
        whole: Iterator[Any] = map(self._whole_row, self._view.in_windows(numbers), (rank for rank, _ in first))
        if self._request.cursor is not None:  # its rows are too many to encode and free in one step
            whole = (msgspec.Raw(msgspec.msgpack.encode(row)) for row in whole)
        result = ShardResult(total, list(whole))
        if self._request.scorer is not None:
            result.statistics = self._selection.statistics
            result.evidence = self._selection.evidence(numbers, self._view.check)
            for evidence in result.evidence:
                self._budget.hold(len(msgspec.msgpack.encode(evidence)))
                self._view.check()
        return result

    def _lowest(self, ranked: list[tuple[bytes, int]], count: int) -> list[tuple[bytes, int]]:
        ranked = sorted_in_chunks(ranked, self._view.check)
        self._budget.hold(-sum(len(rank) for rank, _ in ranked[count:]))
        return ranked[:count]

    def _read_as_first_value(self) -> dict[bytes, bytes]:
        """The source of each property that only the shard's steps read, so that it can become an array after them."""
        request, sources = self._request, dict[bytes, bytes]()
        for step in request.steps[: request.merge_point]:
            if isinstance(step, Load):
                sources |= {name: source for source, name in step.sources if not self._is_sorted(source, step)}
            elif isinstance(step, Apply):
                sources.pop(step.name, None)
        later = request.steps[request.merge_point + (request.shared_step is not None) :]
        return {name: sources[name] for name in sources.keys() & self._read - {n for step in later for n in step.reads}}

    def _validate(self, step: Load) -> None:
        """Rejects a bad source even if no document matches, so that all shards agree."""
        for identifier, _ in step.sources:
            if identifier == KEY or identifier in self._fields or identifier in self._selection.distances:
                continue
            if step.is_implicit:
                raise errors.generic(f"Property `{printable(identifier)}` not loaded nor in schema")
            if self._definition.on_json and identifier.startswith(b"$"):
                compile_path(identifier)
                self._view.check()

    def _batches(self, names: Sequence[bytes]) -> Iterator[Batch | list[int]]:
        """Yields batches that have passed all steps and have the properties `names`, and the other rows' numbers."""
        if len(self._selection.numbers) <= _FEW_ROWS:
            yield list(self._selection.numbers)
            return
        size = CHUNK_ITEMS // (1 + len(self._first_steps) // _FULL_ARRAYS_MAX)
        selected = self._selection.numbers
        for step in (step for step in self._first_steps if isinstance(step, Load)):
            for identifier, _ in step.sources:
                if (field := self._indexed_field(identifier, step)) and not self._is_sorted(identifier, step):
                    selected = selected - self._view.index.coerced(field)
        for numbers in chunks(to_array(self._selection.numbers - selected), self._view.check, size):
            yield numbers.tolist()
        for numbers in chunks(to_array(selected), self._view.check, size):
            batch = Batch(numbers, self._view.index.key_of, self._budget)
            try:
                self._run_vectorized(batch)
                is_complete = all(name in batch for name in names)
            except NotVectorized:
                is_complete = False
            if batch:
                yield batch if is_complete else batch.numbers.tolist()

    def _run_vectorized(self, batch: Batch) -> None:
        defined = set(self._selection.distances)
        for step in self._first_steps:
            if isinstance(step, Load):
                for identifier, name in step.sources:
                    batch.loaded.pop(name, None)
                    batch.computed.pop(name, None)
                    # A property that is already defined keeps its value in the rows that lack the source.
                    if name not in defined and (column := self._column(identifier, step)):
                        batch.loaded[name] = column
                    defined.add(name)
            elif isinstance(step, Apply | Filter) and batch:
                values = step.expression.vectorized(batch, np.ones(len(batch), bool))
                if isinstance(step, Filter):
                    batch.keep(values.astype(bool))
                else:
                    batch.computed[step.name] = values
                    defined.add(step.name)
                self._view.check()

    def _column(self, identifier: bytes, step: Load) -> Callable[[Array], Array] | None:
        """The vectorized form of `_value`, if that needs no document."""
        index, field = self._view.index, self._indexed_field(identifier, step)
        if identifier == KEY:
            return lambda numbers: np.fromiter(map(index.key_of, numbers.tolist()), object, len(numbers))
        column = None if field is None or identifier in self._selection.distances else index.column(field)
        return None if column is None else column.take

    def _indexed_field(self, identifier: bytes, step: Load) -> AnyField | None:
        """The field whose column has the values of a source, except those that it has coerced."""
        field = self._fields.get(identifier)
        if step.is_implicit and (isinstance(field, (NumericField, TagField)) or self._is_sorted(identifier, step)):
            return field
        return self._verbatim.get(identifier)

    def _first_positions(self, batch: Batch, order: Sequence[SortKey], count: int) -> Array:
        """The positions of the `count` rows with the lowest ranks."""
        orders = []
        for name, descending in order:
            if name not in batch.computed:
                orders.append(Order(batch.loaded[name], descending))
                continue
            values = batch.computed[name]
            if is_numeric(values) and (is_nan := np.isnan(values)).any():
                # The index would take NaN for missing, but as a value it is above all numbers.
                orders.append(Order(_by_number(batch, is_nan.astype(float)), descending))
            orders.append(Order(_by_number(batch, values), descending))
        first = self._view.index.first(to_bitmap(batch.numbers), orders, count, self._view.check)
        return batch.numbers.searchsorted(first)

    def _one_by_one(self, numbers: list[int]) -> Iterator[tuple[int, Properties]]:
        for number in self._view.in_windows(numbers):
            if (properties := self._run_steps(self._first_steps, number)) is not None:
                yield number, properties

    def _whole_row(self, number: int, rank: bytes) -> Row:
        properties = self._run_steps(self._second_steps, number)
        for name, identifier in self._arrays.items():
            if properties and name in properties:
                properties[name] = self._all_values(identifier, number) or properties[name]
        row = Row(rank, self._held(properties or {}))
        for step in self._late_loads:
            row.loaded.append(self._held(self._load(step, number)))
        return row

    def _held(self, properties: Properties) -> Properties:
        size = sum(map(len, properties)) + sum(map(size_bytes, properties.values()))
        self._budget.hold(size, len(properties))
        self._budget.spend(1 + len(properties), size)
        return properties

    def _run_steps(self, steps: Sequence[Step], number: int) -> Properties | None:
        """The properties of a document after `steps`, or None if a FILTER rejects it."""
        self._budget.spend(1 + len(steps))
        properties: Properties = {}
        for alias, distances in self._selection.distances.items():
            if number in distances:
                properties[alias] = distances[number]
        for step in steps:
            if isinstance(step, Load):
                properties.update(self._load(step, number))
            elif isinstance(step, LoadAll):
                add_missing(properties, self._load(step, number))
            elif isinstance(step, Apply):
                properties[step.name] = step.expression.evaluate(properties, self._budget)
            elif isinstance(step, Filter) and not step.expression.evaluate(properties, self._budget):
                return None
        return properties

    def _load(self, step: Load | LoadAll, number: int) -> Properties:
        if isinstance(step, LoadAll):
            return dict(load_all(self._definition, self._content(number), self._request.dialect, self._view.check))
        properties: Properties = {}
        for identifier, name in step.sources:
            if self._shows_arrays and name not in self._read and (text := self._all_values(identifier, number)):
                properties[name] = text
            elif found := self._value(identifier, number, step):
                properties[name] = found[0]
            self._budget.spend(2, size_bytes(properties.get(name)))
        return properties

    def _all_values(self, identifier: bytes, number: int) -> bytes | None:
        if identifier == KEY or identifier in self._selection.distances:
            return None
        text = load(self._definition, self._content(number), identifier, ARRAYS_DIALECT, self._view.check)
        return None if text == b"[[]]" else text

    def _is_sorted(self, identifier: bytes, step: Load) -> bool:
        """Whether Redis takes the value from the index, which has `true` for a boolean, and an array's first item."""
        field = self._fields.get(identifier)
        return field is not None and field.sortable and step.is_implicit and not isinstance(field, GeoField)

    def _value(self, identifier: bytes, number: int, step: Load) -> tuple[Value, ...]:
        """A tuple with the value, which may be null, or an empty one if it is missing."""
        index, field = self._view.index, self._fields.get(identifier)
        indexed = self._indexed_field(identifier, step)
        value: Value
        if identifier == KEY:
            value = index.key_of(number)
        elif identifier in self._selection.distances:
            value = self._selection.distances[identifier].get(number)
        elif indexed and (number not in index.coerced(indexed) or self._is_sorted(identifier, step)):
            value = index.sort_value(indexed, number)
        elif self._definition.on_json:
            return self._json_value(identifier if field is None else field.identifier, self._content(number), field)
        else:
            value = load(self._definition, self._content(number), identifier, 2, self._view.check)
            if isinstance(field, NumericField) and (as_number := to_number(value)) is not None:
                value = as_number
        return () if value is None else (value,)

    def _json_value(self, path: bytes, content: Any, field: AnyField | None) -> tuple[Value, ...]:
        check = self._view.check
        values = compile_path(path).values(content, check) if field or path.startswith(b"$") else []
        if self._shows_arrays and values and isinstance(values[0], list):
            values = values[0]
        return (from_json(values[0], printer_for(content, check)),) if values else ()

    def _content(self, number: int) -> Any:
        if self._last_content[0] != number:
            self._last_content = number, self._view.content(self._view.index.key_of(number))
            self._view.check()
        return self._last_content[1]


def _verbatim_fields(definition: Definition) -> dict[bytes, AnyField]:
    """By the source that names it in a LOAD, each field whose column has the same values as the documents.

    The column of a field that was added with SKIPINITIALSCAN may lack some.
    """
    scanned = definition.fields[: None if definition.scanned_fields is UNSET else definition.scanned_fields]
    fields: list[AnyField] = [
        field
        for field in scanned
        if isinstance(field, NumericField | GeoField)
        or (isinstance(field, TagField) and (not field.sortable or field.unnormalized or field.case_sensitive))
    ]
    by_source = {field.identifier: field for field in fields if definition.on_json and field.identifier[:1] == b"$"}
    for field in definition.fields:  # a name hides a path
        by_source.pop(field.name, None)
    return by_source | {field.name: field for field in fields}


def _by_number(batch: Batch, values: Array) -> Callable[[Array], Array]:
    return lambda numbers: values[batch.numbers.searchsorted(numbers)]
