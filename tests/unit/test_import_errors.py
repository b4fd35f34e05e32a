"""The error that ends a live import."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from respkv.admin.client import ClientError
from respkv.admin.transfer.live.protocol import BadReplication
from respkv.admin.transfer.source import CannotContinue
from respkv.admin.transfer.target.tally import Tally
from respkv.cli.live_import import reporting_progress
from respkv.cli.transfer import reporting_incomplete


@pytest.mark.parametrize("error", [CannotContinue("writes are missing"), BadReplication("no snapshot", b"+OK")])
def test_it_keeps_its_text_and_has_one_remedy(error: ClientError, capsys: pytest.CaptureFixture[str]) -> None:
    text, tally, following = str(error), Tally(), Mock(stale_count=1, write_count=0, skip_count=0)
    with (
        pytest.raises(ClientError) as raised,
        reporting_incomplete(tally, "retry"),
        reporting_progress(following, tally),
    ):
        raise error
    assert str(raised.value) == f"1 key could not be copied again and may be wrong or missing: {text}"
    assert ("; retry" in capsys.readouterr().err) != ("start again" in text)
