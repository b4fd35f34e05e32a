"""A node's part in backups: it serves the archiver (`respkv.admin.backup`), and streams exports for SYNC."""
