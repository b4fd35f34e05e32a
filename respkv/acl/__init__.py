"""Users and their permissions: Redis's access control lists, without I/O.

The module `catalog` assigns a bit to each command, `selector` holds one set of ACL rules (a selector, as in Redis 7),
`user` combines selectors with passwords, `users` reads and writes ACL files, and `denials` is the ACL log. The server
decides when permissions are checked and how changes are replicated.
"""
