"""Changes and checks the contents of a released data directory."""

from __future__ import annotations

from typing import Any

from tests.released import datatypes
from tests.released.workload import contents
from tests.support.cluster import NodeProcess


def change(node: NodeProcess, expected: dict[str, Any]) -> dict[str, Any]:
    """Adds and overwrites keys, and returns the expected contents."""
    with node.client() as client:
        client.mset({"user:1": "changed", "added": "value"})
        assert client.incr("counter:1") == int(expected["keys"]["counter:1"][0]) + 1
        assert client.delete("user:2", "kept:2") == 2
        client.execute_command("ACL", "DELUSER", "alice")
    keys = {key: value for key, value in expected["keys"].items() if key not in ("user:2", "kept:2")}
    keys |= {"user:1": ["changed", -1], "added": ["value", -1]}
    keys["counter:1"] = [str(int(expected["keys"]["counter:1"][0]) + 1), -1]
    return expected | {
        "keys": keys,
        "users": [user for user in expected["users"] if not user.startswith("user alice ")],
    }


def assert_holds(node: NodeProcess, expected: dict[str, Any]) -> None:
    with node.client() as client:
        found = contents(client)
    assert found["users"] == expected["users"]
    assert found["keys"] == expected["keys"]
    if "datatypes" in expected:
        assert datatypes.contents(node) == expected["datatypes"]
