"""How long a tool waits for the master of its Redis servers."""

from unittest.mock import Mock

import pytest

from respkv.admin.client import Address, ClientError
from respkv.admin.master import Master
from respkv.admin.sentinels import NO_MASTER
from respkv.constants.tunables import Tunables

LEADERLESS = ClientError("no server is a master", NO_MASTER)


def master(give_up_s: float) -> Master:
    return Master([Address("127.0.0.1", 1)], tunables=Tunables(import_give_up_s=give_up_s, import_retry_s=0))


def test_an_action_is_repeated_until_there_is_a_master() -> None:
    assert master(60).waiting(Mock(side_effect=[LEADERLESS, LEADERLESS, "done"])) == "done"


@pytest.mark.parametrize(("error", "give_up_s"), [(LEADERLESS, 0), (ClientError("denied", "NOPERM"), 60)])
def test_it_fails_after_the_deadline_or_with_another_error(error: ClientError, give_up_s: float) -> None:
    with pytest.raises(ClientError) as raised:
        master(give_up_s).waiting(Mock(side_effect=[error, "done"]))
    assert raised.value is error
