"""What the server knows of replicas: which ones this node holds, and how far the others have got."""
