"""Commands, connections and the views of the cluster, as clients see them."""
