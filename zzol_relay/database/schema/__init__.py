"""What is installed in the database besides the tables, and what a check reads about the server."""
