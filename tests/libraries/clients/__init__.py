"""Runs Go, Java, Rust and GLIDE clients in all their modes, through a leader's kill, a rolling restart and `shard add`.

A client's program is started as `PROGRAM MODE SETTINGS NETWORK`, in a directory with the tutorial's `ca.crt`,
`app.crt` and `app.key`. Its environment has `APP_PASSWORD` and `SENTINEL_PASSWORD`.

| argument | values                                                                                               |
| -------- | ---------------------------------------------------------------------------------------------------- |
| MODE     | `standalone`, `sentinel` or `cluster`                                                                |
| SETTINGS | `default`: only addresses. `manual`: the manual's example, with TLS and the tutorial's user `app`.   |
| NETWORK  | a loopback prefix such as `127.5.9.`, which replaces the manual's `10.0.0.`. The ports are the same. |

Where a default fails on Redis too, a program departs from it and says why: Jedis's topology refresh, Redisson's sharded
subscriptions and cache reconnection, and the resubscriptions of go-redis and redis-rs. Lettuce's cluster timeout is
shortened to save time.

It repeats a short job until it is killed, and prints the lines that `tests.libraries.library` describes. Several
programs share a cluster, so their keys must include the client's name and the mode.
"""
