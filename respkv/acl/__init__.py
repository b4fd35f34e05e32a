"""Users and their permissions: Redis's access control lists, without I/O.

`catalog` assigns a bit to each command, `selector` holds one set of rules, `user` adds passwords to selectors, `users`
reads and writes ACL files, and `denials` is the ACL log. The server decides when permissions are checked and how
changes are replicated.
"""
