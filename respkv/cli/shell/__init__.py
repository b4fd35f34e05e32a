"""`respkv shell`: sends commands from its arguments, its input or a prompt, and prints the replies like redis-cli."""
