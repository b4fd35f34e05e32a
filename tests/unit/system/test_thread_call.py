"""What a call keeps for the code that waits for it."""

from unittest.mock import Mock

import pytest

from respkv.system.thread_call import ThreadCall


def test_an_error_is_raised_by_result_and_not_in_the_thread():
    call = ThreadCall(Mock(side_effect=KeyError))
    call.run()
    assert call.is_done
    with pytest.raises(KeyError):
        call.result()


def test_an_interrupt_propagates_and_ends_the_call():
    call = ThreadCall(Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        call.run()
    assert call.is_done
    assert isinstance(call.error, KeyboardInterrupt)


def test_a_cancelled_call_ends_without_its_work():
    call = ThreadCall(work := Mock())
    call.cancel()
    call.run()
    assert call.is_done
    assert not work.called
