"""Tests of `respkv.search.aggregate`."""
