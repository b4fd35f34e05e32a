"""Test files share code through support modules, so that each can be changed, moved or deleted alone."""

from __future__ import annotations

import re

from tests.support.inputs import ROOT, TESTS

IMPORT = re.compile(r"(?m)^\s*(?:from (?:tests\b|\.)\S* import (?:\([^)]*|.*)|import tests\..*)")


def test_no_module_imports_a_test_file():
    modules = list(TESTS.rglob("*.py"))
    test_files = {module.stem for module in modules if module.name.startswith("test_")}
    found = [
        f"{module.relative_to(ROOT)} imports {name}"
        for module in modules
        for statement in IMPORT.findall(module.read_text())
        for name in test_files.intersection(re.findall(r"\w+", statement))
    ]
    assert not found
