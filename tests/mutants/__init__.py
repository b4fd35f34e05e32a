"""Measures what the tests miss in the code that decides whether data is right (`make mutants`).

A *mutant* is a generated change of one operator, constant or statement; a planted bug is written by hand. A test that
fails or hangs with a mutant *kills* it, and a mutant that no test kills is a *survivor*. A mutant exists only in the
memory of a forked process, so the checkout never changes.
"""
