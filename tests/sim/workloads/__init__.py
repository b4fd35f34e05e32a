"""The clients and the operator of seeded runs."""
