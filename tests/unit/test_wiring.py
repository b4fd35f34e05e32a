"""An object is complete when its constructor returns: no code gives it a callback afterwards."""

from __future__ import annotations

import ast
from itertools import chain, repeat
from pathlib import Path

import pytest

import respkv
from tests.support.source import modules, statements

ROOT = Path(respkv.__file__).parent
EXCEPTIONS = {
    ("raft/pysyncobj_adapter.py", "library.createJournal"): "PySyncObj has no parameter for a journal",
}


def assignments(node):
    """Yields the attribute and the value of each `a.b = c` and `a.b += [c]`, also within tuples and chains."""
    for each in statements(node):
        if isinstance(each, ast.Assign) or (isinstance(each, ast.AugAssign) and isinstance(each.value, ast.List)):
            for target in each.targets if isinstance(each, ast.Assign) else [each.target]:
                targets = target.elts if isinstance(target, ast.Tuple) else [target]
                values = each.value.elts if isinstance(each.value, ast.Tuple) else []
                pairs = zip(targets, values if len(values) == len(targets) else repeat(each.value), strict=False)
                yield from ((attribute, value) for attribute, value in pairs if isinstance(attribute, ast.Attribute))


def declarations(cls):
    """Yields the name and the type of each attribute of a class. The type is None if it is not written down."""
    for node in cls.body:
        if isinstance(node, ast.AnnAssign):
            yield node.target.id, node.annotation
        elif isinstance(node, ast.FunctionDef) and node.name == "__init__":
            types = {each.arg: each.annotation for each in (*node.args.args, *node.args.kwonlyargs)}
            yield from ((target.attr, types.get(getattr(value, "id", ""))) for target, value in assignments(node))
            for each in statements(node):
                if isinstance(each, ast.AnnAssign) and isinstance(each.target, ast.Attribute):
                    yield each.target.attr, each.annotation


def callback_attributes(trees):
    """Returns the names that are callbacks in every class that has such an attribute."""
    aliases = [node for tree in trees for node in tree.body if isinstance(node, ast.Assign)]
    types = {"Callable"} | {node.targets[0].id for node in aliases if is_callable_type(node.value, {"Callable"})}
    classes = [node for tree in trees for node in tree.body if isinstance(node, ast.ClassDef)]
    callbacks, others = set(), set()
    for name, annotation in chain.from_iterable(map(declarations, classes)):
        (callbacks if is_callable_type(annotation, types) else others).add(name)
    return callbacks - others


def is_callable_type(node, types):
    if isinstance(node, ast.BinOp):  # optional
        return is_callable_type(node.left, types)
    if isinstance(node, ast.Subscript):
        return is_callable_type(node.slice if ast.unparse(node.value) == "list" else node.value, types)
    return getattr(node, "id", None) in types


def is_function(value, tree):
    """Whether `value` is a lambda, a `partial`, or a function or method that the module `tree` defines."""
    functions = [
        node.name for node in statements(tree) if isinstance(node, ast.FunctionDef) and not node.decorator_list
    ]
    text = ast.unparse(value)
    return text.startswith(("lambda", "partial(", "functools.partial(")) or text.removeprefix("self.") in functions


def late_callbacks(trees):
    """Returns the file and the attribute of each assignment of a callback to an object other than `self`."""
    declared = callback_attributes(trees.values())
    return {
        (name, ast.unparse(target))
        for name, tree in trees.items()
        for target, value in assignments(tree)
        if getattr(target.value, "id", None) != "self" and (target.attr in declared or is_function(value, tree))
    }


def test_no_callback_is_assigned_to_another_object():
    trees = {str(file.relative_to(ROOT)): tree for file, tree in modules()}
    assert late_callbacks(trees) == set(EXCEPTIONS), "pass the callback to the constructor"


DECLARATIONS = """
Done = Callable[[], None]
class Part:
    on_field: Done
    def __init__(self, wake: Done, size: int):
        self.wake, self.size = wake, size
        self.listeners: list[Callable[[], None]] = []
"""


@pytest.mark.parametrize(
    ("statement", "is_late"),
    [
        ("part.on_field = self.run", True),
        ("self.wake = part.wake = wake", True),
        ("part.size, part.wake = 1, self.run", True),
        ("self.part.listeners += [self.run]", True),
        ("part.other = lambda: None", True),
        ("part.other = partial(run, 1)", True),
        ("def run(self): part.other = self.run", True),
        ("self.wake = lambda: None", False),
        ("part.size, self.wake = 1, lambda: None", False),
    ],
)
def test_the_check_recognizes_callbacks(statement, is_late):
    assert bool(late_callbacks({"part.py": ast.parse(DECLARATIONS), "user.py": ast.parse(statement)})) is is_late
