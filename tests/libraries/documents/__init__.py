"""Typical workloads of the Python libraries that need JSON and search: `python -m documents NAME PORT`.

Each workload is a module whose `start` works like a function of jobs.py. A failed step leaves its data behind, so each
step uses its own keys. A workload also keeps a *ledger*: one record per step that is never deleted, and that every
later search must find. The modules without `start` are programs, which test_search.py runs once.

The libraries contact only the server. Tracing is off, and a function replaces the embedding models that they would
download. Annotations are not postponed, because LangGraph and redis-om evaluate those of local classes.
"""
