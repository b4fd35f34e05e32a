"""Users and their permissions: Redis's access control lists, without I/O.

As in Redis 7, a *selector* is one set of rules for commands, keys, channels and databases. A user may run a command
only if a single selector permits the command and all its keys, channels and databases. A *command mask* is a set of
commands, with one bit for each. A `spec` is a command's entry in the command table.

The module `catalog` assigns the bits, `selector` parses and checks the rules, `user` combines selectors with passwords,
`users` and `record` read and write ACL files and the user record, and `denials` is the ACL log. The server decides when
permissions are checked and how changes are replicated.
"""
