"""Generates a seeded sample of mutants with cosmic-ray's operators."""

from __future__ import annotations

import copy
import random
import re
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import CodeType

import parso
from cosmic_ray.ast import ast_nodes
from cosmic_ray.operators.provider import OperatorProvider

_OUTCOME_RULES = "ahead applier epochs inflight logged_replies outcome_* splitting undelivered unlogged"
_PATTERNS = (
    *(f"shard/{package}/*" for package in ("cross_shard", "migration", "state")),
    *(f"shard/pipeline/**/{module}" for module in _OUTCOME_RULES.split()),
    *(f"keyspace/{module}" for module in ("ahead", "view", "write_txn")),
)
SOURCES = sorted(path for pattern in _PATTERNS for path in Path("respkv").glob(f"{pattern}.py") if path.stem != "stats")

# Only plausible mistakes. Most of cosmic-ray's other replacements raise TypeError, and would inflate the score.
_PLAUSIBLE = re.compile(
    r"AddNot|NumberReplacer|ZeroIterationForLoop|Replace\w+With\w+|ReplaceUnaryOperator_Delete_(Not|USub)"
    r"|ReplaceBinaryOperator_(Add_Sub|Sub_Add|Mul_FloorDiv|FloorDiv_Mul|BitOr_BitAnd|BitAnd_BitOr)"
    r"|ReplaceComparisonOperator_(Eq_NotEq|NotEq_Eq|Is_IsNot|IsNot_Is|Lt_LtE|LtE_Lt|Gt_GtE|GtE_Gt)"
    r"|ReplaceComparisonOperator_(Lt_GtE|GtE_Lt|Gt_LtE|LtE_Gt)"
)
_LOGGING_OR_STATISTICS = re.compile(r"assert\b|log\.|[\w.]*(stats|metrics|counters)\.")


class DeleteStatement:
    """Deletes a call, a `raise`, or an assignment to existing state. cosmic-ray has no such operator."""

    def mutation_positions(self, node):
        if node.type != "simple_stmt" or node.search_ancestor("funcdef").name.value == "__init__":
            return
        first = node.children[0]
        is_assignment = first.type == "expr_stmt"
        is_binding = is_assignment and first.children[1] == "=" and not {*".["} & {*first.children[0].get_code(False)}
        is_declaration = is_assignment and first.children[1].type == "annassign"
        if first.type in ("atom_expr", "del_stmt", "raise_stmt", "expr_stmt") and not (is_binding or is_declaration):
            yield node.start_pos, node.end_pos

    def mutate(self, node, _index):
        node.children[0] = parso.python.tree.Keyword("pass", node.start_pos, node.get_first_leaf().prefix)
        return node


_PROVIDER = OperatorProvider()
_OPERATORS = [DeleteStatement(), *(_PROVIDER[name]() for name in sorted(_PROVIDER) if _PLAUSIBLE.fullmatch(name))]


@dataclass(frozen=True)
class Mutant:
    """`code` replaces the code of the function that spans `function_lines`. A test reaches it on any of `lines`."""

    name: str
    path: Path
    lines: tuple[int, int]
    function_lines: range
    code: CodeType
    diff: str


def sample(seed: int, count: int, since: str | None = None) -> list[Mutant]:
    """Returns mutants at `count` positions. A smaller sample of the same seed is a prefix of a larger one.

    With the commit `since`, they are in the lines of `respkv` that have changed since then.
    """
    rng = random.Random(seed)
    if since is None:
        positions = [position for path in SOURCES for position in _positions(path)]
    else:
        changed = _changed_lines(since).items()
        positions = [each for path, lines in changed for each in _positions(path) if each[1].start_pos[0] in lines]
    rng.shuffle(positions)
    mutants = []
    for path, node, changes in positions:
        with suppress(SyntaxError):  # such as `not` before an assignment expression
            mutants.append(_mutate(path, node, *rng.choice(changes)))
        if len(mutants) == count:
            break
    return mutants


def _changed_lines(since: str) -> dict[Path, set[int]]:
    changed = {}
    diff = subprocess.check_output(["git", "diff", "-U0", "--no-prefix", since, "--", "respkv/*.py"], text=True)
    for line in diff.splitlines():
        if line.startswith("+++ "):
            lines = changed.setdefault(Path(line[4:]), set())
        elif hunk := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))?", line):
            lines.update(range(int(hunk[1]), int(hunk[1]) + int(hunk[2] or 1)))
    return {path: lines for path, lines in changed.items() if lines}


def _positions(path: Path) -> Iterator[tuple]:
    """Yields each node in a function's body that an operator can change, with these changes."""
    module = parso.parse(path.read_text())
    scopes = [module, *module.iter_classdefs()]
    for node in (node for scope in scopes for each in scope.iter_funcdefs() for node in ast_nodes(each.children[-1])):
        changes = [
            (operator, index, start[0])
            for operator in _OPERATORS
            for index, (start, _) in enumerate(operator.mutation_positions(node))
        ]
        if changes and not _only_reports(_statement(node)):
            yield path, node, changes


def _statement(node):
    while node.parent.type not in ("suite", "funcdef"):
        node = node.parent
    return node


def _only_reports(statement) -> bool:
    """Whether the statement, or each statement in its blocks, only logs, counts or asserts."""
    simple = [node for node in ast_nodes(statement) if node.type == "simple_stmt"]
    return all(_LOGGING_OR_STATISTICS.match(node.get_code(False)) for node in simple)


def _mutated_source(node, operator, index: int) -> str:
    """Mutates a copy of the node, so that the parsed module stays usable."""
    siblings, clone = node.parent.children, copy.deepcopy(node, {id(node.parent): node.parent})
    at = next(at for at, each in enumerate(siblings) if each is node)
    siblings[at] = operator.mutate(clone, index)
    source = node.get_root_node().get_code()
    siblings[at] = node
    return source


def _mutate(path: Path, node, operator, index: int, line: int) -> Mutant:
    function = node.search_ancestor("funcdef")
    while outer := function.search_ancestor("funcdef"):
        function = outer
    span = range(function.start_pos[0], function.end_pos[0])
    source, mutated = path.read_text(), _mutated_source(node, operator, index)
    candidates = _code_objects(compile(mutated, str(path.resolve()), "exec", dont_inherit=True))
    named = (code for code in candidates if code.co_name == function.name.value and code.co_firstlineno <= span.start)
    pairs = zip(source.splitlines(), mutated.splitlines(), strict=False)
    old, new = next(pair for pair in pairs if pair[0] != pair[1])
    return Mutant(
        f"{path}:{line}:{node.start_pos[1]} {type(operator).__name__}/{index}",
        path,
        (line, _statement(node).start_pos[0]),
        span,
        max(named, key=lambda code: code.co_firstlineno),
        f"    - {old.strip()}\n    + {new.strip()}",
    )


def _code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_objects(constant)
