"""The membership protocol is safe in its model, and each of its rules is necessary.

`python -m tests.models.test_membership [STATES]` prints the counterexamples, and then searches the larger scenarios up
to the given number of states each.
"""

from __future__ import annotations

import sys

import pytest

from tests.models.membership import Rule, Scenario, search

SCENARIOS = {
    Rule.ONE_VOTER_PER_ENTRY: Scenario(founders="abc", campaigns="a1 b2 a3", configurations="a ab bc", changes=2),
    Rule.PREVIOUS_COMMITTED: Scenario(founders="abc", campaigns="a1 b2 c3", configurations="a ab bc", changes=2),
    Rule.OWN_TERM_FIRST: Scenario(founders="abcd", campaigns="a1 b2 a3", configurations="abc bcd", changes=2),
    Rule.ONLY_VOTERS_COUNT: Scenario(
        founders="abc", spares="d", campaigns="a1 b2", configurations="abc+d abcd", changes=2, writes=1
    ),
    Rule.SYNCED_BEFORE_SENT: Scenario(
        founders="a", spares="bc", campaigns="a1 a2 b2 b3", configurations="a+bc abc", changes=2, unplugged="a"
    ),
    Rule.LEARNER_AFTER_DATA_LOSS: Scenario(
        founders="abc", campaigns="a1 b2 c3", configurations="ab ac bc", changes=1, corrupted="abc"
    ),
    Rule.NEW_ASKS_MOST_OTHERS: Scenario(founders="abc", campaigns="a1 b1 b2", wiped="c", is_founded=False),
    Rule.STRANGER_ASKS_ALL: Scenario(founders="abc", campaigns="a1 b2 c3", writes=1, wiped="abc"),
    Rule.FOUNDERS_ONLY_BEFORE_CHANGE: Scenario(
        founders="abc", spares="d", campaigns="a1 d2", configurations="ac ac+d acd", changes=3, writes=1, wiped="c"
    ),
    Rule.INVITATION_NAMES_INCARNATION: Scenario(
        founders="ab", spares="c", campaigns="a1 b2", configurations="ab+c abc", changes=2, writes=1, wiped="c"
    ),
    Rule.ADMITTED_AS_LEARNER: Scenario(
        founders="abc", campaigns="a1 b2", configurations="ac a a+c", changes=3, wiped="c"
    ),
    Rule.ADMITTED_IN_LEADERS_TERM: Scenario(
        founders="abc", campaigns="a1 b2", configurations="bc b b+c", changes=3, wiped="c"
    ),
    Rule.TOMBSTONE_KEEPS_TERM: Scenario(
        founders="ab", spares="c", campaigns="a1 b2", configurations="ab+c abc bc b", changes=4, writes=1, dropped="c"
    ),
}

LARGER = {
    "replace any wiped or corrupt voter": Scenario(
        founders="abc",
        campaigns="a1 a2 b2 c2 a3 b3 c3",
        configurations="ab ac bc ab+c ac+b bc+a abc",
        changes=3,
        writes=1,
        wiped="abc",
        corrupted="abc",
        dropped="abc",
    ),
    "move a replica while any node is wiped": Scenario(
        founders="abc",
        spares="d",
        campaigns="a1 b2 d2 a3 d3",
        configurations="abc+d abcd abd bcd",
        changes=3,
        wiped="abcd",
        dropped="ac",
    ),
    "grow from one voter to three and shrink again": Scenario(
        founders="a",
        spares="bc",
        campaigns="a1 a2 b2 a3 b3 c3",
        configurations="a+bc abc ab bc b",
        changes=4,
        writes=1,
        wiped="bc",
        unplugged="a",
        dropped="ac",
    ),
}


@pytest.mark.parametrize("rule", Rule, ids=lambda rule: rule.name.lower())
def test_a_scenario_is_safe_with_all_rules_and_unsafe_without_its_own(rule: Rule) -> None:
    safe = search(SCENARIOS[rule])
    assert safe.trace == []
    assert safe.is_complete
    assert search(SCENARIOS[rule], without=rule).trace


def main(states_max: int) -> int:
    """Prints every counterexample and the results of the larger scenarios. Returns the exit status."""
    for rule, scenario in SCENARIOS.items():
        print(f"{search(scenario).states} states; without the rule that {rule.value}:")
        print(*(f"    {action}" for action in search(scenario, without=rule).trace), sep="\n", flush=True)
    violations = 0
    for name, scenario in LARGER.items():
        result = search(scenario, states_max=states_max)
        violations += bool(result.trace)
        print(f"{name}: {'all' if result.is_complete else 'the first'} {result.states} states")
        print(*(f"    {action}" for action in result.trace or ["are safe"]), sep="\n", flush=True)
    return int(violations > 0)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000))
