"""FT.SEARCH: returns one page of the documents that a query selects.

- A *hit* is a document that a shard returns, with what orders it and the fields to reply with.
- The *result page* is the part of the ordered documents that LIMIT asks for.
- A *contender* is a document that is among the best of its shard for some statistics (`contenders`).
- A *second pass* repeats the request with the statistics of all shards, by which each shard can rank its documents.
  It is needed if a document that a shard has left out could be on the page.
- A *deep page* is one after so many documents that it is worth further passes not to load them (`paging`).

Each shard returns its best hits, or in a query that cannot take a second pass its contenders (`shard`). The client's
node orders these (`merge`). Ties are broken by key.
A request that exceeds a limit (`limits`) fails; its result is never truncated.
"""

from respkv.search.searching.merge import Undecided
from respkv.search.searching.paging import reply
from respkv.search.searching.request import Request, parse
from respkv.search.searching.shard import ShardResult, run

__all__ = ["Request", "ShardResult", "Undecided", "parse", "reply", "run"]
