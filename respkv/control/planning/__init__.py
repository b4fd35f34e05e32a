"""Plans membership changes and derives their steps. All functions are pure: they take a cluster map and return one."""
