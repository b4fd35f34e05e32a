"""Parses FT.HYBRID, and checks what can be checked without the index definition."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final

from msgspec.structs import astuple

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.replies import errors
from respkv.search import searching
from respkv.search.aggregate.limits import ARGUMENTS_MAX, exceeded
from respkv.search.aggregate.request import StepParser, resolve
from respkv.search.aggregate.steps import KEY, SCORE, Arrange, GroupBy, Load, LoadAll, Source, Step
from respkv.search.excerpt import Excerpt
from respkv.search.index.scoring import Statistics
from respkv.search.query import tree
from respkv.search.query.parser import parse_query, read_params
from respkv.search.words import Words, unsupported

WINDOW_MAX: Final = 4000  # a shard's hits of both subqueries, with its contenders, must fit into one aggregation
DIALECT: Final = 2

_DISTANCE: Final = b"\0distance"
_UNSUPPORTED: Final = (b"DIALECT", b"EXPLAINSCORE", b"FORMAT", b"WITHCURSOR")


@dataclass(slots=True)
class Request:
    """A parsed FT.HYBRID. A pair has one item for SEARCH and one for VSIM.

    Attributes:
        weights: ALPHA and BETA, or None for RRF.
        aliases: the properties that hold the scores of the subqueries, if any.
        score_names: the properties that hold the fused score.
        first_names: the properties that lead a row of the reply, in order.
        loads: the LOAD steps, which precede all other `steps`, as in Redis.
    """

    text: searching.Request
    vector: searching.Request
    vector_field: bytes
    window: int
    constant: float
    weights: tuple[float, float] | None
    aliases: tuple[bytes | None, bytes | None]
    score_names: tuple[bytes, ...] = ()
    first_names: tuple[bytes, ...] = ()
    loads: tuple[Step, ...] = ()
    steps: tuple[Step, ...] = ()
    timeout_ms: int | None = None


class _Options:
    """The pairs of names and values in one clause. Raises RespError for a name that is repeated or not in `names`."""

    def __init__(self, clause: str, pairs: list[bytes], names: bytes) -> None:
        if len(pairs) % 2:
            raise errors.generic(f"Bad arguments for {clause}: expected pairs of a name and a value")
        self.values: dict[bytes, bytes] = {}
        for name, value in zip(pairs[::2], pairs[1::2], strict=True):
            if name.upper() not in names.split():
                raise errors.generic(f"Unknown argument `{errors.quoted(name)}` in {clause}")
            if name.upper() in self.values:
                raise errors.generic(f"Duplicate {name.upper().decode()} argument")
            self.values[name.upper()] = value

    def _words(self, name: str, default: bytes | None) -> Words:
        if (value := self.values.get(name.encode(), default)) is None:
            raise errors.generic(f"Missing required argument {name}")
        return Words([value])

    def count(self, name: str, default: bytes | None = None, maximum: int = (1 << 31) - 1) -> int:
        return self._words(name, default).integer(name, 1, maximum)

    def number(self, name: str, default: bytes | None = None, *, is_signed: bool = False) -> float:
        if (value := self._words(name, default).number(name)) < 0 and not is_signed:
            raise errors.generic(f"Invalid {name} value: it must not be negative")
        return value


def parse(
    args: list[bytes], this_pass: Statistics | Excerpt | None = None, tunables: Tunables = DEFAULT_TUNABLES
) -> Request:
    """Parses the whole command except the index's name. The client's node adds `this_pass`. Raises RespError."""
    if len(args) > ARGUMENTS_MAX:
        raise exceeded(f"{ARGUMENTS_MAX} arguments", "use fewer steps or parameters")
    words, pairs = Words(args, 2), list[bytes]()
    words.accept(b"2")  # the number of subqueries
    if not words.accept(b"SEARCH"):
        raise errors.generic("SEARCH keyword is required")
    text = words.take("SEARCH")
    while not words.accept(b"VSIM"):
        if not words:
            raise errors.generic("VSIM argument is required")
        pairs += words.take("SEARCH"), words.take("SEARCH")
    options = _Options("SEARCH", pairs, b"SCORER YIELD_SCORE_AS").values
    similarity = _Similarity(words)
    fusion, weights = _read_combine(words)
    tail = _Tail(words)
    window = fusion.count("WINDOW", b"20", WINDOW_MAX)
    scored = [b"SCORER", options.get(b"SCORER", b"BM25STD"), b"WITHSCORES", b"NOCONTENT"]
    search = searching.parse([*args[:2], b"*", *scored], this_pass, tunables)
    search = replace(search, query=_subquery(text, tail.params, "SEARCH"), count=window)
    query = similarity.query(tail.params, window)
    vector = searching.Request(query, sort_by=_DISTANCE, count=window, with_content=False, tunables=tunables)
    aliases = options.get(b"YIELD_SCORE_AS"), similarity.alias
    request = Request(search, vector, similarity.field, window, fusion.number("CONSTANT", b"60"), weights, aliases)
    tail.plan(request, fusion.values.get(b"YIELD_SCORE_AS"))
    return request


def _subquery(text: bytes, params: dict[bytes, bytes], clause: str) -> tree.Query:
    def adapted(node: Any) -> Any:
        if isinstance(node, tree.Nearest | tree.VectorRange):
            raise errors.generic(f"Vector expressions are not allowed in FT.HYBRID {clause}")
        if isinstance(node, tree.Weighted) and clause != "SEARCH":
            raise errors.generic(f"Weight attributes are not allowed in FT.HYBRID {clause}")
        if isinstance(node, tree.Tags):
            return tree.Weighted(node, 0.0)  # as in Redis, tags only filter here
        if isinstance(node, tree.Query):
            return type(node)(*map(adapted, astuple(node)))
        return tuple(map(adapted, node)) if isinstance(node, tuple) else node

    query: tree.Query = adapted(parse_query(text, params, DIALECT))
    return query


class _Similarity:
    """The VSIM clause. POLICY, BATCH_SIZE and SHARD_K_RATIO tune how Redis finds the neighbors, and have no effect."""

    def __init__(self, words: Words) -> None:
        field, self._parameter = words.take("VSIM"), words.take("VSIM")
        if not field.startswith(b"@"):
            raise errors.generic("Missing @ prefix for vector field name")
        if not self._parameter.startswith(b"$"):
            raise errors.generic("Invalid vector argument, expected a parameter name starting with $")
        self.field, self._is_range, self._filter = field[1:], words.accept(b"RANGE"), b"*"
        if self._is_range:
            self._options = _Options("RANGE", words.counted("RANGE"), b"RADIUS EPSILON")
        else:
            pairs = words.counted("KNN") if words.accept(b"KNN") else [b"K", b"10"]
            self._options = _Options("KNN", pairs, b"K EF_RUNTIME SHARD_K_RATIO")
        if words.accept(b"FILTER"):
            listed = words.counted("FILTER") if words.peek().isdigit() else [words.take("FILTER")]
            self._filter = Words(listed).take("FILTER")
            policy = _Options("FILTER", listed[1:], b"POLICY BATCH_SIZE").values.get(b"POLICY", b"ADHOC")
            if policy.upper() not in (b"ADHOC", b"BATCHES"):
                raise errors.generic("Bad arguments for POLICY: expected ADHOC or BATCHES")
        self.alias = words.take("YIELD_SCORE_AS") if words.accept(b"YIELD_SCORE_AS") else None

    def query(self, params: dict[bytes, bytes], window: int) -> tree.Query:
        options, among = self._options, _subquery(self._filter, params, "VSIM FILTER")
        if (vector := params.get(self._parameter[1:])) is None:
            raise errors.generic(f"No such parameter `{errors.quoted(self._parameter[1:])}`")
        if self._is_range:
            epsilon = options.number("EPSILON") if b"EPSILON" in options.values else None
            return tree.And((among, tree.VectorRange(self.field, options.number("RADIUS"), vector, _DISTANCE, epsilon)))
        ef_runtime = options.count("EF_RUNTIME") if b"EF_RUNTIME" in options.values else None
        return tree.Nearest(among, min(options.count("K"), window), self.field, vector, _DISTANCE, ef_runtime)


def _read_combine(words: Words) -> tuple[_Options, tuple[float, float] | None]:
    """Returns the options of COMBINE, and the weights of LINEAR."""
    if not words.accept(b"COMBINE"):
        return _Options("RRF", [], b""), None
    if words.accept(b"RRF"):
        return _Options("RRF", words.counted("RRF"), b"CONSTANT WINDOW YIELD_SCORE_AS"), None
    if not words.accept(b"LINEAR"):
        raise errors.generic("Bad arguments for COMBINE: expected RRF or LINEAR")
    options = _Options("LINEAR", words.counted("LINEAR"), b"ALPHA BETA WINDOW YIELD_SCORE_AS")
    if options.values.keys().isdisjoint((b"ALPHA", b"BETA")):
        return options, (0.3, 0.7)
    return options, (options.number("ALPHA", is_signed=True), options.number("BETA", is_signed=True))


class _Tail:
    """The aggregation steps and the options that follow COMBINE."""

    def __init__(self, words: Words) -> None:
        self.params: dict[bytes, bytes] = {}
        self._timeout_ms: int | None = None
        self._is_sorted, parser = True, StepParser()
        while words:
            if words.accept(b"PARAMS"):
                self.params |= read_params(words)
            elif words.accept(b"TIMEOUT"):
                self._timeout_ms = words.integer("TIMEOUT")
            elif words.accept(b"NOSORT"):
                self._is_sorted = False
            elif words.peek() in _UNSUPPORTED:
                raise unsupported(b"%b in FT.HYBRID" % words.peek())
            else:
                parser.read(words)
        self._steps = parser.steps
        if not self._is_sorted and any(isinstance(step, Arrange) and step.order for step in self._steps):
            raise errors.generic("NOSORT is not allowed with SORTBY")

    def plan(self, request: Request, score_alias: bytes | None) -> None:
        """Sets the steps of `request`. Without a LOAD, a row has the key and the score."""
        loads: list[Step] = [step for step in self._steps if isinstance(step, Load | LoadAll)]
        steps = [step for step in self._steps if not isinstance(step, Load | LoadAll)]
        loads = loads or [Load((Source(KEY, KEY), Source(SCORE, SCORE)))]
        last = next((step for step in reversed(steps) if isinstance(step, Arrange | GroupBy)), None)
        if self._is_sorted and not isinstance(last, Arrange):
            steps.append(Arrange())
        sources = [source for step in loads if isinstance(step, Load) for source in step.sources]
        names = [source.name for source in sources if source.identifier == SCORE]
        request.score_names = (score_alias,) if score_alias is not None else tuple(names)
        scores = [name for name in (*request.aliases, *request.score_names) if name is not None]
        request.first_names = (*(source.name for source in sources), *scores)
        if len(set(scores)) < len(scores):
            raise errors.generic("Could not create score alias, name already exists in query")
        for step in resolve(loads + steps, set(scores)):
            if isinstance(step, Load):
                kept = tuple(each for each in step.sources if each.identifier != SCORE or step.is_implicit)
                request.loads += (replace(step, sources=kept),)
            elif isinstance(step, LoadAll):
                request.loads += (step,)
        request.steps, request.timeout_ms = tuple(steps), self._timeout_ms
