"""Generates the reference pages and the example configuration from the code. Run it with `python -m tests.docs`.

A page in docs/reference has a handwritten start and a generated section between two marker comments.
`tests/unit/test_docs.py` fails if a file is out of date.
"""
