"""Distributes test files so that tests that compute run while tests of real processes wait."""

from __future__ import annotations

from xdist.scheduler import LoadFileScheduling
from xdist.workermanage import WorkerController

WAITING_SUITES = ("tests/released/", "tests/crash/", "tests/compat/", "tests/integration/")
LONGEST = "tests/crash/test_soak.py"  # it takes 20 minutes, for which the other workers would wait at the end


class MixedScheduling(LoadFileScheduling):
    """Assigns files in order, except that the first worker takes those of `WAITING_SUITES` only if no other is left.

    Interleaving the files instead would restart the servers that a package shares.
    """

    def _assign_work_unit(self, node: WorkerController) -> None:
        computing = next((path for path in self.workqueue if not path.startswith(WAITING_SUITES)), None)
        if computing and node.gateway.id == "gw0":
            self.workqueue.move_to_end(computing, last=False)
        elif LONGEST in self.workqueue:
            self.workqueue.move_to_end(LONGEST, last=False)
        super()._assign_work_unit(node)
