"""Authentication and authorization of clients: users, permissions and renamed commands."""
