"""The configuration: a tree of frozen dataclasses whose values are typed and validated before a node starts.

In order of precedence, a value comes from a flag (`--port 7001`), the environment (`RESPKV_PORT=7001`), the TOML file
(`port = 7001`) or the default. In the environment and on the command line, the keys of the `[cluster]` table have the
prefix `cluster-` (`RESPKV_CLUSTER_SHARDS`, `--cluster-shards`). An unknown key or an invalid value raises
`ConfigError`, whose message is one line that names the option. Relative paths in a file are relative to its directory.

The file may also be a `redis.conf`: the module `redis_conf` reads its syntax and `redis_directives` translates its
*directives*, which are settings in Redis's syntax.

`tree` declares the options, `values` parses their values, `load` merges the sources, and `live` holds the configuration
of a running server, which CONFIG SET can change. `machine` derives the files of a machine's processes from one file.
"""

from respkv.config.errors import ConfigError, parsing
from respkv.config.live import Live, Parameter, parameters
from respkv.config.load import load
from respkv.config.tree import Cluster, ClusterNode, Config, ConfigWarning, Option, options

__all__ = [
    "Cluster",
    "ClusterNode",
    "Config",
    "ConfigError",
    "ConfigWarning",
    "Live",
    "Option",
    "Parameter",
    "load",
    "options",
    "parameters",
    "parsing",
]
