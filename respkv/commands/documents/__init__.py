"""The JSON commands, with the replies and errors of Redis's JSON module. `respkv.documents` defines the terms.

With a JSONPath, most commands reply with an array: one result for each match, and null for a match of the wrong type.
With a legacy path, a read replies for the first match and a write for the last, and no usable match is an error.

A write first collects its changes in a `Plan`, which enforces the limits, and only then changes the document.
"""

from respkv.commands.documents import arrays, reads, scalars, writes

__all__ = ["arrays", "reads", "scalars", "writes"]
