"""Plans membership changes and derives their steps. All functions are pure: they take a cluster map and return one.

A `view` (`respkv.cluster.reports.ClusterView`) says which nodes are alive, and has their latest reports.
"""
