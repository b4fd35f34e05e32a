"""Network building blocks: listeners, TLS and validation of message schemas."""
