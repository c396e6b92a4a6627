"""The connections to the database, and what its errors mean."""
