"""JSON values and the paths that select parts of them, as in Redis's JSON module. Knows nothing of keys or storage.

A *JSON document* is the JSON value of a key. A *JSON location* names one value in it, by the member names and array
indexes that lead to that value from the root. A *path* is a client's expression that selects any number of values, its
*matches*. It is either a JSONPath, which starts with `$`, or a *legacy path*, such as `.a.b` or `a[0]`. Both select in
the same way, but commands reply with all matches of a JSONPath, and with one match of a legacy path.

| Module | Contents |
| --- | --- |
| `codec` | Parsing, printing, and the limits on size and depth |
| `pieces`, `lazy_free` | Parsing, printing and freeing large values in steps |
| `paths` | `compile_path` and `Path`, the interface to the modules below |
| `grammar` | The syntax of paths |
| `selectors`, `filters`, `patterns`, `matcher` | Their evaluation |
"""
