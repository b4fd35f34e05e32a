"""Secondary indexes over hashes and JSON documents, and the queries that use them.

An *index definition* (`schema`) names key prefixes and fields. Every shard stores all definitions (`catalog`). An
*index* (`index`) is what one replica derives from a definition and its own keys. It lives in memory, where
`respkv.shard.state.indexes` keeps it current, and a saved copy (`saving`) shortens its next build.

- A *document* is a hash or JSON key of database 0 that a definition covers. A *document's content* is the hash's
  fields as a dict of bytes, or the parsed JSON value.
- A *document number* identifies a document within one index. Sets of documents are bitmaps of these numbers.
- A *query* is the expression that selects documents (`query`). A *search request* is a whole FT.SEARCH or
  FT.AGGREGATE.
- Each shard answers a request with a *shard result*, and the client's node merges these into the reply.

This package does no I/O and has no clock. Code that may be slow calls a `Check` for each chunk of its work. A check may
suspend the caller or raise, so it is never called while an index is half updated.
"""
