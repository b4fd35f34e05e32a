"""What happens to a test whose release is missing from git's history."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import Version


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_a_missing_commit_is_a_failure_only_in_ci(
    ci: str, outcome: type[BaseException], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match="history") as raised:
        Version("0" * 40).program(tmp_path)
    assert raised.type is outcome
