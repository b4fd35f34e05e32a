"""Authentication and authorization of clients: users, permissions and renamed commands.

The cluster shares its users in the user record (`respkv.acl.users`), which is a system record.
"""
