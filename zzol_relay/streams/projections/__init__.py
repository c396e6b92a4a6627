"""What projections keep in Redis: snapshots and leases."""
