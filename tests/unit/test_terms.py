"""Each term has one definition: a row of the glossary, or the one docstring that has it in `*italics*`."""

from __future__ import annotations

import ast
import re
from collections import defaultdict

from tests.docs.text import ROOT
from tests.support.source import modules, statements

ITALICS = re.compile(r"(?<![\w*])\*([A-Za-z][\w\s'-]*\w)\*(?![\w*])")


def glossary_terms():
    rows = (ROOT / "CONTRIBUTING.md").read_text().partition("| Term | Meaning |\n| --- | --- |\n")[2]
    for row in rows.splitlines():
        yield from re.sub(r" \(.*?\)|`", "", row.split("|")[1]).split(",")
        yield from ITALICS.findall(row)


def docstring_terms(module):
    for node in statements(module):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            yield from ITALICS.findall(re.sub(r"`[^`]*`", "", node.value.value))


def test_no_term_is_defined_twice():
    definitions = [(term, "the glossary") for term in glossary_terms()]
    for path, module in modules():
        definitions += [(term, str(path.relative_to(ROOT))) for term in docstring_terms(module)]
    places = defaultdict(list)
    for term, place in definitions:
        places[" ".join(term.lower().split()).removesuffix("s")].append(place)
    assert "the glossary" in places["cluster map"]
    assert len({place for _, place in definitions}) > 1
    assert {term: found for term, found in places.items() if len(found) > 1} == {}
