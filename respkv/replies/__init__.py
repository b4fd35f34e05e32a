"""What commands return, whatever the wire format: values, errors and the limit on their size."""
