"""Changes the cluster and checks it: membership changes, slot migrations and replica comparisons."""
