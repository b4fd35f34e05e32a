"""Hashes, lists, sets, sorted sets and streams: their storage format and the interface that commands use.

A collection of at most `Tunables.page_items_max` items and `page_bytes_max` bytes is one *page* (the unit of storage
and caching), stored under its own key. A larger collection, and every stream, is a tree of pages whose root is stored
under the key (see the module `tree`). Commands use `HashValue` and the other classes in the module `kinds`, whatever
the size. The module `memory` caches pages and encodes changed pages for the storage engine.
"""
