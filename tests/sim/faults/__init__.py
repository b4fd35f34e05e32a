"""The faults of simulated clusters, each with the checks that apply only while it lasts."""
