"""Options that hold one item per line."""

from __future__ import annotations

from respkv.config.values import lines


def test_only_cr_and_lf_end_a_line() -> None:
    assert lines("alice >a\u2028b\x0cc\r\nbob\rcarol\n") == ("alice >a\u2028b\x0cc", "bob", "carol")
