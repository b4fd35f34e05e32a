"""FT.AGGREGATE: transforms the documents that a query selects.

- A *result row* maps the names of *properties* to values (`values`). It starts as one document, and after a GROUPBY it
  stands for one group.
- An *aggregation step* is one LOAD, APPLY, FILTER or GROUPBY, or a SORTBY together with its LIMIT (`steps`).
- A *rank* is a byte string that orders rows. A document's rank is its key until a step sorts it.
- The *merge point* is the first step that needs the rows of all shards. Each shard runs the steps before it, and
  returns only its first rows or its partial groups (`shard`). The *merging node*, which is the client's, runs the rest
  (`merge`).
- A *row batch* is a chunk of a shard's rows with one array for each property (`batches`). The *vectorized form* of an
  expression or a reducer processes a whole batch, with the same result as row by row.

The reply does not depend on how the documents are distributed: ranks are unique, and sums are exact until they are
rounded once. A request that exceeds a limit (`limits`) fails; its result is never truncated.
"""

from respkv.search.aggregate.merge import reply
from respkv.search.aggregate.request import Request, parse
from respkv.search.aggregate.shard import ShardResult, run

__all__ = ["Request", "ShardResult", "parse", "reply", "run"]
