"""The batched route, which executes simple key commands, transactions and scripts in bulk."""
