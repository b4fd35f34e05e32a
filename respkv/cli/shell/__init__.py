"""`respkv shell`: sends commands from its arguments, its input or a prompt, and prints the replies like redis-cli.

A *prerequisite* is a command on which the meaning of later commands depends, such as SELECT or MULTI. When one fails,
the lines that were written to follow it are not sent.
"""
