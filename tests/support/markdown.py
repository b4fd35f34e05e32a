"""Reads the pages of the manual."""

from __future__ import annotations

import re
from pathlib import Path


def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub generates for a page's headings."""
    prose = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)  # a comment is not a heading
    headings = re.findall(r"^#+ (.*)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def section(page: Path, heading: str) -> str:
    """Returns the text below a second-level heading."""
    return page.read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]


def python_program(text: str) -> str:
    """Joins the `python` blocks of a text."""
    return "".join(re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL))


def promised_output(program: str) -> list[str]:
    """Returns the comments after a program's calls of `print`, which show what each one prints."""
    return re.findall(r"^print\(.*\)  # (.*)$", program, re.MULTILINE)
