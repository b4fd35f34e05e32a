"""All data types but strings: their storage format and their interface to commands.

A *small collection*, of at most `Tunables.page_items_max` items and `page_bytes_max` bytes, is one page. A *large
collection*, and every stream, is a root page with one or two B+ trees of pages below it (see the module `tree`).
A JSON document is always one page, and a Bloom filter has pages of a fixed size. Commands use `HashValue` and the other
classes in the module `data_types`, whatever the size.

- A page is stored as an *image* of its whole content, followed by deltas that list later operations on it.
- A large collection has a random *collection id*. Each page below the root is stored under an internal key made of that
  id and its page number. Number 0 is the *name page*: it holds only the collection's key, for garbage collection.
- A *tree order*, `order` in the code, selects one of a collection's trees. A sorted set has tree 0 by member and tree 1
  by score; a stream has tree 0 for its entries and tree 1 for its consumer groups.
- A page's *lower bound* is its separator key in the parent node. Fields and members are ordered by their *field
  checksum*, which is their CRC-32.
- The *page cache* (`PageCache`, not the operating system's) holds decoded pages, and encodes changed ones as records. A
  *packed page* of a large list is cached only as its image, which saves most of its memory.
"""
