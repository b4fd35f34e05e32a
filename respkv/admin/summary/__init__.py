"""The *summary*: one description of the cluster, merged from what its nodes report.

`document` has its structs, `merging` fills them in, and `advice` and `redundancy` word its warnings and notes.
"""

from respkv.admin.summary.document import NodeSummary, ReplicaSummary, Summary
from respkv.admin.summary.merging import check, summarize

__all__ = ["NodeSummary", "ReplicaSummary", "Summary", "check", "summarize"]
