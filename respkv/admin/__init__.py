"""Tools that operate a cluster through its client port: status, dashboard, import and export."""
