"""What projections read from the database."""
