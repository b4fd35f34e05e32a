"""Rewrites the generated files that are out of date."""

from tests.docs.files import GENERATED, expected
from tests.docs.text import ROOT

for path in GENERATED:
    if (content := expected(path)) != path.read_text(encoding="utf-8"):
        path.write_text(content, encoding="utf-8")
        print(f"updated {path.relative_to(ROOT)}")
