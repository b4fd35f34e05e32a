"""The paths of the manual, and the Markdown formatting that its generated pages share."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence

from tests.support.cluster import ROOT

DOCS = ROOT / "docs"
WIDTH = 120


def paragraph(text: str, indent: str = "") -> str:
    """Returns `text` wrapped at `WIDTH`, with `indent` before each line. A code span stays on one line."""
    text = re.sub(r"`[^`]*`", lambda span: span[0].replace(" ", "\0"), text)
    lines = textwrap.wrap(text, WIDTH - len(indent), break_long_words=False, break_on_hyphens=False)
    return "\n".join(indent + line for line in lines).replace("\0", " ")


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


def codes(names: Iterable[str]) -> str:
    """Returns `names` as a comma-separated list of code spans."""
    return ", ".join(f"`{name}`" for name in names)


def sentence(text: str) -> str:
    """Returns a note with an initial capital and a final period."""
    if not text.startswith("respkv"):
        text = text[:1].upper() + text[1:]
    return text and text.removesuffix(".") + "."
