"""What consumers do in Redis: their groups and their leases."""
