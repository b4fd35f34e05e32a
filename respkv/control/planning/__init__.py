"""Plans membership changes and derives their steps. All functions are pure: they take a cluster map and return one.

A parameter named `view` is the node's view of the cluster (`respkv.cluster`), which also says which nodes are alive.
"""
