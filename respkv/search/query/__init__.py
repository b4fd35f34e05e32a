"""The query language.

`grammar` turns the text of a query into a *parse tree*, which depends on nothing else and is cached. `parser` applies
the dialect's operator precedence and the parameters to it, which yields the *syntax tree* (`tree`) that an index
evaluates. Dialects 2 to 4 have the same syntax.
"""
