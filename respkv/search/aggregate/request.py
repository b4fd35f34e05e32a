"""Parses FT.AGGREGATE, and checks what can be checked without the index definition."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Final, NamedTuple

from respkv.replies import errors
from respkv.search.aggregate.expressions import ExpressionParser
from respkv.search.aggregate.limits import (
    ARGUMENTS_MAX,
    CURSOR_IDLE_MS_MAX,
    CURSOR_LIMITS,
    LIMITS,
    NAME_BYTES_MAX,
    Limits,
    exceeded,
)
from respkv.search.aggregate.reducers import ACCUMULATORS
from respkv.search.aggregate.steps import (
    SCORE,
    SORTED_ROWS_DEFAULT,
    Apply,
    Arrange,
    Filter,
    GroupBy,
    Load,
    LoadAll,
    Reducer,
    SortKey,
    Source,
    Step,
)
from respkv.search.index.scoring import uses_terms
from respkv.search.query.parser import parse_query, read_dialect, read_params
from respkv.search.query.tree import Nearest, Query
from respkv.search.words import Words, unsupported
from respkv.text.printable import printable

_SORT_KEYS_MAX: Final = 8
_CACHED_BYTES_MAX: Final = 512
_SAMPLE_MAX: Final = 1000
_UNSUPPORTED: Final = frozenset(
    b"BM25STD_TANH_FACTOR EXPANDER EXPLAINSCORE FORMAT INFIELDS INKEYS INORDER LANGUAGE NOCONTENT "
    b"NOSTOPWORDS PAYLOAD SLOP WITHCOUNT WITHOUTCOUNT WITHPAYLOADS WITHSCHEMA WITHSCORES "
    b"WITHSORTKEYS".split()
)


class CursorOptions(NamedTuple):
    page_rows: int = 1000
    idle_ms: int = CURSOR_IDLE_MS_MAX


@dataclass(frozen=True, slots=True)
class Request:
    """A parsed FT.AGGREGATE. `scorer` is None without ADDSCORES. `merge_point` is at most `len(steps)`."""

    query: Query
    steps: tuple[Step, ...]
    merge_point: int
    dialect: int
    verbatim: bool
    scorer: str | None
    timeout_ms: int | None
    cursor: CursorOptions | None = None

    @property
    def limits(self) -> Limits:
        return LIMITS if self.cursor is None else CURSOR_LIMITS

    @property
    def shared_step(self) -> Arrange | GroupBy | None:
        """The step at the merge point if each shard can run a part of it, which it cannot if the step needs scores."""
        step = self.steps[self.merge_point] if self.merge_point < len(self.steps) else None
        if not isinstance(step, (Arrange, GroupBy)) or (self.scorer is not None and SCORE in step.reads):
            return None
        return step


@dataclass(frozen=True)
class _Options:
    """The arguments after the query. Requests share them, so do not modify them."""

    steps: list[Step]
    params: dict[bytes, bytes]
    dialect: int
    verbatim: bool
    scorer: str | None
    timeout_ms: int | None
    cursor: CursorOptions | None

    @cached_property
    def plan(self) -> tuple[tuple[Step, ...], int]:
        """The resolved steps and their merge point. Raises RespError, which an error in the query must precede."""
        adds_scores = self.scorer is not None
        steps = tuple(resolve(self.steps, {SCORE} if adds_scores else set()))
        return steps, next((at for at, step in enumerate(steps) if _needs_all_shards(step, adds_scores)), len(steps))


def parse(args: list[bytes]) -> Request:
    """Parses the whole command except the index's name. Raises RespError."""
    if len(args) > ARGUMENTS_MAX:
        raise exceeded(f"{ARGUMENTS_MAX} arguments", "use fewer steps or parameters")
    text, rest = Words(args, 2).take("the query"), tuple(args[3:])
    options = (_parse_options_cached if sum(map(len, rest)) <= _CACHED_BYTES_MAX else _parse_options)(rest)
    query = parse_query(text, options.params, options.dialect)
    steps, merge_point = options.plan
    if isinstance(query, Nearest):
        # Each shard finds its own nearest documents, and only the nearest of all those may reach the steps.
        steps, merge_point = (Arrange((SortKey(query.alias),), count=query.count, is_nearest=True), *steps), 0
    return Request(
        query, steps, merge_point, options.dialect, options.verbatim, options.scorer, options.timeout_ms, options.cursor
    )


def _parse_options(args: tuple[bytes, ...]) -> _Options:
    words, steps = Words(args), StepParser()
    params: dict[bytes, bytes] = {}
    dialect, verbatim, adds_scores, scorer, timeout_ms = 1, False, False, "BM25STD", None
    cursor = None
    while words:
        if words.accept(b"VERBATIM"):
            verbatim = True
        elif words.accept(b"ADDSCORES"):
            adds_scores = True
        elif words.accept(b"SCORER"):
            scorer = errors.quoted(words.take("SCORER"))
        elif words.accept(b"PARAMS"):
            params |= read_params(words)
        elif words.accept(b"DIALECT"):
            dialect = read_dialect(words)
        elif words.accept(b"TIMEOUT"):
            timeout_ms = words.integer("TIMEOUT")
        elif words.accept(b"WITHCURSOR"):
            cursor = _cursor_options(words)
        else:
            steps.read(words)
    if cursor is not None and timeout_ms is None:
        timeout_ms = 0  # the maximum, because this one query does the work of all pages
    uses_terms(scorer)  # refuses a scorer that is not supported
    return _Options(steps.steps, params, dialect, verbatim, scorer if adds_scores else None, timeout_ms, cursor)


_parse_options_cached: Final = lru_cache(128)(_parse_options)  # applications send the same steps with many queries


def _cursor_options(words: Words) -> CursorOptions:
    options = CursorOptions()
    while True:
        if words.accept(b"COUNT"):
            options = options._replace(page_rows=words.integer("COUNT", 1))
        elif words.accept(b"MAXIDLE"):
            options = options._replace(idle_ms=min(words.integer("MAXIDLE", 1), CURSOR_IDLE_MS_MAX))
        else:
            return options


def _needs_all_shards(step: Step, adds_scores: bool) -> bool:
    return isinstance(step, Arrange | GroupBy) or (adds_scores and SCORE in step.reads)


def resolve(steps: list[Step], known: set[bytes]) -> list[Step]:
    """Adds the implicit LOAD steps, and checks the properties that steps read after a GROUPBY."""
    resolved: list[Step] = []
    has_documents = True
    for step in steps:
        if unknown := [name for name in dict.fromkeys(step.reads) if name not in known]:
            if not has_documents:
                raise errors.generic(f"Property `{printable(unknown[0])}` not loaded nor in pipeline")
            is_implicit = not any(isinstance(earlier, LoadAll) for earlier in resolved)
            resolved.append(Load(tuple(Source(name, name) for name in unknown), is_implicit))
            known.update(unknown)
        if isinstance(step, Load | LoadAll) and not has_documents:
            raise errors.generic("LOAD cannot be applied after GROUPBY")
        if isinstance(step, Load):
            known.update(source.name for source in step.sources)
        elif isinstance(step, Apply):
            known.add(step.name)
        elif isinstance(step, GroupBy):
            known, has_documents = {*step.names, *(reducer.name for reducer in step.reducers)}, False
        resolved.append(step)
    return resolved


class StepParser:
    """Collects the steps in the order given, but joins a SORTBY and a LIMIT into one, as Redis does."""

    def __init__(self) -> None:
        self.steps: list[Step] = []
        self._expressions = ExpressionParser()

    def read(self, words: Words) -> None:
        word = words.take("a step")
        match word.upper():
            case b"LOAD":
                self.steps.append(LoadAll() if words.accept(b"*") else _load(Words(words.counted("LOAD"))))
            case b"APPLY":
                text = words.take("APPLY")
                self.steps.append(Apply(self._expressions.parse(text), _alias(words, text)))
            case b"FILTER":
                self.steps.append(Filter(self._expressions.parse(words.take("FILTER"))))
            case b"GROUPBY":
                self.steps.append(_group_by(words, is_ordered=self._last_arrange() is not None))
            case b"SORTBY":
                self._sort_by(words)
            case b"LIMIT":
                self._limit(words.integer("LIMIT"), words.integer("LIMIT"))
            case b"HIGHLIGHT" | b"RETURN" | b"SUMMARIZE":
                raise errors.generic(f"{word.upper().decode()} is not supported on FT.AGGREGATE")
            case keyword if keyword in _UNSUPPORTED:
                raise unsupported(b"%b in FT.AGGREGATE" % keyword)
            case _:
                raise errors.generic(f"Unknown argument `{errors.quoted(word)}`")

    def _last_arrange(self) -> tuple[int, Arrange] | None:
        """The last SORTBY or LIMIT since the last GROUPBY, with its position."""
        for at, step in reversed(list(enumerate(self.steps))):
            if isinstance(step, Arrange | GroupBy):
                return (at, step) if isinstance(step, Arrange) else None
        return None

    def _sort_by(self, words: Words) -> None:
        order = _sort_keys(Words(words.counted("SORTBY")))
        step = Arrange()
        if self.steps and isinstance(last := self.steps[-1], Arrange) and not last.order:
            step = last
            self.steps.pop()
        count = (words.integer("MAX") or SORTED_ROWS_DEFAULT) if words.accept(b"MAX") else step.count
        self.steps.append(replace(step, order=order, count=step.count and count))  # MAX does not undo LIMIT 0 0

    def _limit(self, offset: int, count: int) -> None:
        if offset and not count:
            raise errors.generic("The `offset` of the LIMIT must be 0 when `num` is 0")
        last = self._last_arrange()
        if last is None or last[1].has_limit:
            self.steps.append(Arrange((), offset, count, has_limit=True))
        else:
            self.steps[last[0]] = Arrange(last[1].order, offset, count, has_limit=True)


def _name(text: bytes) -> bytes:
    if len(text) > NAME_BYTES_MAX:
        raise exceeded(f"{NAME_BYTES_MAX} bytes for the name of a property", "use a shorter name with AS")
    return text


def _property(words: Words, option: str) -> bytes:
    return _name(words.take(option).removeprefix(b"@"))


def _alias(words: Words, default: bytes) -> bytes:
    return _name(words.take("AS") if words.accept(b"AS") else default)


def _marked_property(words: Words, option: str) -> bytes:
    """Consumes a property's name where Redis requires the `@`."""
    if not words.peek().startswith(b"@"):
        name = errors.quoted(words.take(option))
        raise errors.generic(f"Bad arguments for {option}: Unknown property `{name}`. Did you mean `@{name}`?")
    return _property(words, option)


def _load(words: Words) -> Load:
    sources = []
    while words:
        identifier = words.take("LOAD").removeprefix(b"@")
        sources.append(Source(identifier, _alias(words, identifier)))
    return Load(tuple(sources))


def _is_descending(words: Words) -> bool:
    return not words.accept(b"ASC") and words.accept(b"DESC")


def _sort_keys(words: Words) -> tuple[SortKey, ...]:
    keys = [SortKey(_marked_property(words, "SORTBY"), _is_descending(words))]
    while words:
        keys.append(SortKey(_marked_property(words, "SORTBY"), _is_descending(words)))
    if len(keys) > _SORT_KEYS_MAX:
        raise errors.generic(f"Cannot sort by more than {_SORT_KEYS_MAX} fields")
    return tuple(keys)


def _group_by(words: Words, *, is_ordered: bool) -> GroupBy:
    listed, names, reducers = Words(words.counted("GROUPBY")), [], []
    while listed:
        names.append(_marked_property(listed, "GROUPBY"))
    while words.accept(b"REDUCE"):
        reducers.append(_reducer(words))
    seen: set[bytes] = set()
    for name in names + [reducer.name for reducer in reducers]:
        if name in seen:
            raise errors.generic(f"Property `{printable(name)}` specified more than once")
        seen.add(name)
    return GroupBy(tuple(names), tuple(reducers if is_ordered else _with_first_row_chosen(reducers)))


def _with_first_row_chosen(reducers: list[Reducer]) -> list[Reducer]:
    """Makes every FIRST_VALUE without BY use the same row: the one with the lowest values of their properties.

    Redis uses the oldest document, but documents on different shards have no such order.
    """
    unordered = {each.name: each.source for each in reducers if each.function == b"FIRST_VALUE" and not each.order}
    order = tuple(map(SortKey, unordered.values()))[:_SORT_KEYS_MAX]
    return [replace(each, order=order) if each.name in unordered else each for each in reducers]


def _reducer(words: Words) -> Reducer:
    function = words.take("REDUCE").upper()
    if function not in ACCUMULATORS:
        raise unsupported(f"The reducer {errors.quoted(function)}")
    option = function.decode()
    listed = words.counted(option)
    generated = b"__generated_alias" + (function + b",".join(each.lstrip(b"@") for each in listed)).lower()
    arguments, reducer = Words(listed), Reducer(function, _alias(words, generated))
    if function == b"COUNT" and arguments:
        raise errors.generic("Count accepts 0 values only")
    if function != b"COUNT":
        reducer = replace(reducer, source=_property(arguments, option))
    if function == b"QUANTILE":
        reducer = replace(reducer, parameter=arguments.number(option))
        if not 0 <= reducer.parameter <= 1:
            raise errors.generic("Bad arguments for QUANTILE: expected a number from 0 to 1")
        if arguments:
            arguments.integer(option, 1)  # the resolution of Redis's estimate, which an exact quantile satisfies
    elif function == b"RANDOM_SAMPLE":
        reducer = replace(reducer, parameter=arguments.integer(option, 0, _SAMPLE_MAX))
    elif function == b"FIRST_VALUE" and arguments.accept(b"BY"):
        reducer = replace(reducer, order=(SortKey(_property(arguments, option), _is_descending(arguments)),))
    if arguments:
        raise errors.generic(f"Bad arguments for {option}: unexpected `{errors.quoted(arguments.take(option))}`")
    return reducer
