"""Puts the manual's examples into the clients' programs.

A line of a program that ends in `manual: HEADING` or `manual: HEADING, MODE` is replaced by the code under that
heading. Comments such as `// Sentinel` and `// All modes` divide an example, and the parts of other modes are left out.
"""

from __future__ import annotations

import re
import shutil
import textwrap
from pathlib import Path

from tests.docs.text import DOCS, ROOT
from tests.support.markdown import section

PAGE = DOCS / "java-dotnet-go.md"
_MARKER = re.compile(r"^([ \t]*)(?://|\.\.\.  #) manual: (.+?)(?:, (standalone|sentinel|cluster))?$", re.MULTILINE)
_PART = re.compile(r"^(?://|#) (Standalone|Sentinel|Cluster|All modes)\n", re.MULTILINE)


def example(heading: str, language: str, mode: str | None = None) -> str:
    """Returns the blocks in `language` under `heading`, without the parts of other modes than `mode`."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", section(PAGE, heading), re.MULTILINE | re.DOTALL)
    assert blocks, f"no {language} example under {heading}"
    common, *parts = _PART.split("".join(blocks))
    assert mode is None or mode.title() in parts, f"no {mode} mode under {heading}"
    titled = zip(parts[::2], parts[1::2], strict=True)
    return common + "".join(code for title, code in titled if title.lower() in (mode, "all modes"))


def with_examples(source: Path, language: str, suffix: str) -> Path:
    """Copies a project to the build directory, fills in its `suffix` files, and returns the copy.

    A string with one of the manual's addresses is passed through the program's function `local`, which must replace
    `10.0.0.` with its NETWORK argument.
    """

    def fill(marker: re.Match[str]) -> str:
        code = textwrap.indent(example(marker[2], language, marker[3]), marker[1])
        return re.sub(r'"[^"\n]*10\.0\.0\.[^"\n]*"', r"local(\g<0>)", code)

    copy = shutil.copytree(source, ROOT / "build/libraries" / source.name, dirs_exist_ok=True)
    for path in source.rglob(f"*{suffix}"):
        (copy / path.relative_to(source)).write_text(_MARKER.sub(fill, path.read_text()))
    return copy
