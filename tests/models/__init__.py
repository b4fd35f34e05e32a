"""Abstract models of protocols, checked by exhaustive search. They share no code with respkv."""
