apiVersion: v2
name: respkv
description: A sharded, replicated, durable and linearizable server for the Redis protocol.
type: application
version: 0.11.0
appVersion: "0.11.0"
