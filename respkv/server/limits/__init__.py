"""Resource limits and admission control: memory, disk space, file descriptors, client buffers and pauses."""
