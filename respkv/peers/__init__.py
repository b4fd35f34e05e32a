"""Connects the cluster: the links between nodes, and the messages that they carry."""
