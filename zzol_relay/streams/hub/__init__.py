"""What hubs read and keep in Redis: the history of rooms, their members, and orders to other hubs."""
