"""FT.HYBRID: ranks documents by a text query and a vector query together, and aggregates the best of them.

- A *subquery* is the SEARCH or the VSIM clause. Each runs as an FT.SEARCH without content, on the same view.
- The *window* of a subquery is its best documents on all shards. Only these take part in the result.
- *Fusion* computes a document's score from its positions in the windows (RRF: Cormack et al., "Reciprocal Rank Fusion
  Outperforms Condorcet and Individual Rank Learning Methods", 2009) or from its scores in them (LINEAR).

A shard loads the properties of each document that may be in a window. The client's node fuses the windows, and runs the
other aggregation steps.
"""

from respkv.search.hybrid.fusion import ShardResult, reply, run
from respkv.search.hybrid.request import Request, parse
from respkv.search.searching import Undecided

__all__ = ["Request", "ShardResult", "Undecided", "parse", "reply", "run"]
